//! Sequence numbers of idempotent producers: 0 … 2^31 − 1, after which comes 0 again.

/// Adds `increment` to a sequence number, wrapping to 0 after 2^31 − 1 (Kafka's DefaultRecordBatch.incrementSequence).
/// The result is never negative.
#[inline]
pub const fn increment_sequence(sequence: i32, increment: i32) -> i32 {
    // Clearing the sign bit gives the remainder modulo 2^31.
    sequence.wrapping_add(increment) & i32::MAX
}

/// Subtracts `decrement` from a sequence number, wrapping to 2^31 − 1 below 0 (Kafka's
/// DefaultRecordBatch.decrementSequence). The result is never negative.
pub const fn decrement_sequence(sequence: i32, decrement: i32) -> i32 {
    sequence.wrapping_sub(decrement) & i32::MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_sequence_wraps_to_zero() {
        assert_eq!(increment_sequence(0, 0), 0);
        assert_eq!(increment_sequence(5, 7), 12);
        assert_eq!(increment_sequence(i32::MAX, 1), 0);
        assert_eq!(increment_sequence(i32::MAX - 1, 3), 1);
        assert_eq!(increment_sequence(i32::MAX, i32::MAX), i32::MAX - 1);
        assert_eq!(decrement_sequence(12, 7), 5);
        assert_eq!(decrement_sequence(0, 1), i32::MAX);
        assert_eq!(decrement_sequence(0, 2), i32::MAX - 1);
        assert_eq!(decrement_sequence(i32::MAX - 1, i32::MAX), i32::MAX);
    }

    #[test]
    fn decrement_undoes_increment() {
        let values = [0, 1, 2, 1000, i32::MAX - 1, i32::MAX];
        for sequence in values {
            for by in values {
                assert_eq!(decrement_sequence(increment_sequence(sequence, by), by), sequence);
            }
        }
    }
}
