//! The four offset checkpoint files of a log directory (Kafka's OffsetCheckpointFile).

use std::collections::HashMap;
use std::fmt::Write;

use crate::format::types::{Offset, TopicPartition};
use crate::log::CheckpointError;
use crate::log::leader_epoch_file::{fields, head, read_entries};

/// Offsets by partition, from one of the four files of a log directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OffsetCheckpoint {
    /// One entry per partition, in file order, which has no meaning. A negative offset is kept but must not be used.
    pub entries: Vec<(TopicPartition, Offset)>,
    /// Partitions that appear more than once. The last entry wins.
    pub repeated: Vec<TopicPartition>,
}

impl OffsetCheckpoint {
    /// Reads a whole file.
    ///
    /// # Errors
    /// A [`CheckpointError`]; then no entry may be used.
    pub fn parse(file: &[u8]) -> Result<Self, CheckpointError> {
        let mut entries: Vec<(TopicPartition, Offset)> = Vec::new();
        let mut repeated = Vec::new();
        let mut index_of: HashMap<TopicPartition, usize> = HashMap::new();
        // The closure returns `None` for a malformed line.
        read_entries(file, |_line_number, line| {
            let [topic, partition, offset] = fields(line)?;
            let partition = TopicPartition::new(topic, partition.parse().ok()?);
            let offset = Offset(offset.parse().ok()?);
            match index_of.get(&partition) {
                Some(&index) => {
                    entries[index].1 = offset;
                    repeated.push(partition);
                }
                None => {
                    index_of.insert(partition.clone(), entries.len());
                    entries.push((partition, offset));
                }
            }
            Some(Ok(()))
        })?;
        Ok(Self { entries, repeated })
    }

    /// Returns the offset of a partition by linear search. For many lookups, collect [`entries`](Self::entries) into a
    /// map.
    pub fn get(&self, partition: &TopicPartition) -> Option<Offset> {
        self.entries.iter().find(|(named, _)| named == partition).map(|&(_, offset)| offset)
    }

    /// Encodes the file in Kafka's format, keeping the order of the entries.
    pub fn encode(&self) -> String {
        let mut file = head(self.entries.len());
        for (TopicPartition { topic, partition }, offset) in &self.entries {
            // Writing to a string cannot fail.
            let _ = writeln!(file, "{topic} {partition} {offset}");
        }
        file
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::LeaderEpochCheckpoint;

    fn offsets(text: &str) -> Result<Vec<(String, i64)>, CheckpointError> {
        let checkpoint = OffsetCheckpoint::parse(text.as_bytes())?;
        Ok(checkpoint.entries.iter().map(|(partition, offset)| (partition.to_string(), offset.0)).collect())
    }

    fn epochs(text: &str) -> Result<(Vec<(i32, i64)>, usize), CheckpointError> {
        let checkpoint = LeaderEpochCheckpoint::parse(text.as_bytes())?;
        Ok((checkpoint.entries.iter().map(|e| (e.epoch, e.start_offset.0)).collect(), checkpoint.dropped))
    }

    #[test]
    fn valid_checkpoint_files_are_parsed() {
        let orders = vec![("orders-0".to_owned(), 42)];
        for text in [
            "0\n1\norders 0 42\n",
            "0\n1\norders 0 42",
            "0\r\n1\r\norders 0 42\r\n",
            "0\r1\rorders 0 42",
            "0\n1\norders\t 0   42 \t\n",
        ] {
            assert_eq!(offsets(text), Ok(orders.clone()), "{text:?}");
        }
        for text in ["", "0", "0\n", "0\n0", "0\n0\n"] {
            assert_eq!(offsets(text), Ok(vec![]), "{text:?}");
        }
        assert_eq!(offsets("0\n1\norders 0 -5\n"), Ok(vec![("orders-0".to_owned(), -5)]));
    }

    #[test]
    fn malformed_checkpoint_files_are_refused() {
        for text in ["1\n0\n", "x\n", " 0\n0\n", "\n0\n0\n", "-1\n"] {
            assert!(matches!(offsets(text), Err(CheckpointError::Version(_))), "{text:?}");
        }
        for text in ["0\n-1\n", "0\n\n", "0\nx\n", "0\n99999999999\n"] {
            assert!(matches!(offsets(text), Err(CheckpointError::CountNotANumber(_))), "{text:?}");
        }
        for text in ["0\n2\na 0 1\n", "0\n0\na 0 1\n", "0\n2147483647\n"] {
            assert!(matches!(offsets(text), Err(CheckpointError::Count { .. })), "{text:?}");
        }
        for line in
            [" a 0 1", "", "a 0", "a 0 1 2", "a 0 x", "a x 1", "a 2147483648 1", "a 0 9223372036854775808"]
        {
            let fault = CheckpointError::Malformed { line: 4, text: line.to_owned() };
            assert_eq!(offsets(&format!("0\n2\nb 0 1\n{line}\n")), Err(fault), "{line:?}");
        }
        assert_eq!(OffsetCheckpoint::parse(b"0\n1\n\xff 0 1"), Err(CheckpointError::NotText(4)));
        let fault = offsets(&format!("0\n1\n{}", "é".repeat(200))).unwrap_err();
        assert!(matches!(fault, CheckpointError::Malformed { text, .. } if text == "é".repeat(100)));
    }

    #[test]
    fn the_last_of_a_repeated_partition_counts() {
        let checkpoint = OffsetCheckpoint::parse(b"0\n4\na 0 1\nb 0 2\na 0 3\na 0 4\n").unwrap();
        let a = TopicPartition::new("a", 0);
        let b = TopicPartition::new("b", 0);
        assert_eq!(checkpoint.repeated, [a.clone(), a.clone()]);
        assert_eq!(checkpoint.get(&a), Some(Offset(4)));
        assert_eq!(checkpoint.get(&b), Some(Offset(2)));
        assert_eq!(checkpoint.get(&TopicPartition::new("a", 1)), None);
        assert_eq!(checkpoint.encode(), "0\n2\na 0 4\nb 0 2\n");
    }

    #[test]
    fn out_of_order_epochs_are_dropped() {
        assert_eq!(epochs("0\n2\n0 0\n5 200\n"), Ok((vec![(0, 0), (5, 200)], 0)));
        assert_eq!(
            epochs("0\n3\n0 0\n5 200\n5 300\n"),
            Ok((vec![(0, 0), (5, 200)], 1)),
            "later start ignored"
        );
        assert_eq!(
            epochs("0\n3\n0 0\n5 200\n5 100\n"),
            Ok((vec![(0, 0), (5, 100)], 1)),
            "earlier start wins"
        );
        assert_eq!(epochs("0\n3\n1 10\n5 200\n3 150\n"), Ok((vec![(1, 10), (3, 150)], 1)));
        assert_eq!(epochs("0\n3\n1 10\n5 200\n6 5\n"), Ok((vec![(6, 5)], 2)));
        assert_eq!(epochs("0\n2\n1 10\n2 10\n"), Ok((vec![(2, 10)], 1)));
        let negative = CheckpointError::NegativeEpoch { line: 3, epoch: -1, start_offset: 0 };
        assert_eq!(epochs("0\n1\n-1 0\n"), Err(negative));
        assert!(epochs("0\n1\n0 -1\n").is_err());
        assert!(epochs("0\n1\n0 0 0\n").is_err());
        assert_eq!(epochs(""), Ok((vec![], 0)));
        let text = "0\n2\n0 0\n5 200\n";
        assert_eq!(LeaderEpochCheckpoint::parse(text.as_bytes()).unwrap().encode(), text);
    }
}
