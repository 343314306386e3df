//! Encodes records of `__consumer_offsets` without the engine, and draws sequences of them.

use flate2::Crc;
use redrive_tests::logs::{Codec, Rng};

/// A key, and a value or a tombstone.
pub(crate) type Record = (Vec<u8>, Option<Vec<u8>>);

const TIME_MS: i64 = 1_700_000_000_000;

// Record types, with which a key begins.
const OFFSET_COMMIT: i16 = 1;
const CLASSIC_GROUP: i16 = 2;
pub(super) const CONSUMER_GROUP: i16 = 3;
const CONSUMER_PARTITION_METADATA: i16 = 4;
const CONSUMER_MEMBER: i16 = 5;
const CONSUMER_TARGET: i16 = 6;
const CONSUMER_MEMBER_TARGET: i16 = 7;
pub(super) const CONSUMER_ASSIGNMENT: i16 = 8;
const SHARE_MEMBER: i16 = 10;
const SHARE_GROUP: i16 = 11;
const SHARE_TARGET: i16 = 12;
const SHARE_MEMBER_TARGET: i16 = 13;
const SHARE_ASSIGNMENT: i16 = 14;
const SHARE_PARTITION_METADATA: i16 = 15;
const STREAMS_GROUP: i16 = 17;
const STREAMS_MEMBER: i16 = 19;
const STREAMS_TARGET: i16 = 20;
const STREAMS_MEMBER_TARGET: i16 = 21;
const STREAMS_ASSIGNMENT: i16 = 22;
const STREAMS_TOPOLOGY: i16 = 23;

/// For each kind of group: the record types of the group, its target assignment, a member, that member's target
/// assignment, and its current assignment. The keys of the last three name the member.
const FAMILIES: [[i16; 5]; 3] = [
    [CONSUMER_GROUP, CONSUMER_TARGET, CONSUMER_MEMBER, CONSUMER_MEMBER_TARGET, CONSUMER_ASSIGNMENT],
    [SHARE_GROUP, SHARE_TARGET, SHARE_MEMBER, SHARE_MEMBER_TARGET, SHARE_ASSIGNMENT],
    [STREAMS_GROUP, STREAMS_TARGET, STREAMS_MEMBER, STREAMS_MEMBER_TARGET, STREAMS_ASSIGNMENT],
];

/// The version of the values of commits and classic groups.
const VALUE_VERSION: i16 = 3;
const NO_LEADER_EPOCH: i32 = -1;

fn string(text: &str) -> Vec<u8> {
    [&(text.len() as i16).to_be_bytes(), text.as_bytes()].concat()
}

/// An offset in the topic `orders`.
pub(crate) fn commit(group: &str, partition: i32, offset: i64) -> Record {
    let key = [&OFFSET_COMMIT.to_be_bytes()[..], &string(group), &string("orders"), &partition.to_be_bytes()]
        .concat();
    let value = [
        &VALUE_VERSION.to_be_bytes()[..],
        &offset.to_be_bytes(),
        &NO_LEADER_EPOCH.to_be_bytes(),
        &string(""),
        &TIME_MS.to_be_bytes(),
    ]
    .concat();
    (key, Some(value))
}

/// A commit of `billing` whose value ends inside the leader epoch, so that no coordinator can load it.
pub(super) fn truncated_commit() -> Record {
    let (key, value) = commit("billing", 0, 31);
    (key, value.map(|value| value[..12].to_vec()))
}

/// A share group of Kafka 4.0, which has an epoch but no metadata hash.
pub(crate) fn preview_share_group() -> Record {
    let (key, _) = group_record(SHARE_GROUP, "workers");
    (key, Some(vec![0, 0, 0, 0, 0, 1, 0]))
}

/// A classic group with a static member for each instance id.
pub(crate) fn classic_group(group: &str, protocol_type: &str, instances: &[&str]) -> Record {
    let generation = 2_i32;
    let mut value =
        [&VALUE_VERSION.to_be_bytes()[..], &string(protocol_type), &generation.to_be_bytes()].concat();
    value.extend([string("range"), string("member-0"), TIME_MS.to_be_bytes().into()].concat());
    value.extend((instances.len() as i32).to_be_bytes());
    for (number, instance) in instances.iter().enumerate() {
        value.extend([&format!("member-{number}"), *instance, "client", "host"].map(string).concat());
        // Two timeouts, an empty subscription and an empty assignment.
        value.extend([600_000, 600_000, 0, 0].map(i32::to_be_bytes).concat());
    }
    ([&CLASSIC_GROUP.to_be_bytes()[..], &string(group)].concat(), Some(value))
}

/// A record of a consumer, share or streams group. Where it has a member, that is `member`.
pub(crate) fn group_record(record_type: i16, group: &str) -> Record {
    let mut key = [&record_type.to_be_bytes()[..], &string(group)].concat();
    if FAMILIES.iter().any(|family| family[2..].contains(&record_type)) {
        key.extend(string("member"));
    }

    // In these flexible versions, 0 is a null string and 1 is an empty string or array.
    let epoch: &[u8] = &[0, 0, 0, 5];
    let timeout: &[u8] = &[0, 1, 0, 0];
    let fields: &[&[u8]] = match record_type {
        CONSUMER_GROUP | CONSUMER_TARGET | SHARE_TARGET | STREAMS_TARGET => &[epoch],
        SHARE_GROUP | STREAMS_GROUP => &[epoch, &[0; 8]],
        CONSUMER_PARTITION_METADATA | CONSUMER_MEMBER_TARGET | SHARE_MEMBER_TARGET => &[&[1]],
        SHARE_PARTITION_METADATA | STREAMS_MEMBER_TARGET => &[&[1, 1, 1]],
        CONSUMER_MEMBER => &[&[0, 0, 1, 1, 1, 0], timeout, &[0]],
        SHARE_MEMBER => &[&[0, 1, 1, 1]],
        STREAMS_MEMBER => &[&[0, 0, 1, 1], timeout, epoch, &[1, 0xff, 1]],
        CONSUMER_ASSIGNMENT => &[epoch, epoch, &[0, 1, 1]],
        SHARE_ASSIGNMENT => &[epoch, epoch, &[0, 1]],
        STREAMS_ASSIGNMENT => &[epoch, epoch, &[1, 1, 1, 1, 1, 1, 1]],
        STREAMS_TOPOLOGY => &[epoch, &[1]],
        _ => panic!("record type {record_type}"),
    };

    // The value has version 0, the fields, and no tagged fields.
    (key, Some([&[0, 0][..], &fields.concat(), &[0]].concat()))
}

/// A message of format 0 or 1.
pub(crate) fn message(offset: i64, magic: u8, codec: Codec, key: Option<&[u8]>, value: &[u8]) -> Vec<u8> {
    let mut body = vec![magic, codec.id() as u8];
    if magic == 1 {
        body.extend(TIME_MS.to_be_bytes());
    }
    for field in [key, Some(value)] {
        body.extend(field.map_or(-1, |bytes| bytes.len() as i32).to_be_bytes());
        body.extend(field.unwrap_or_default());
    }
    let mut crc = Crc::new();
    crc.update(&body);
    [&offset.to_be_bytes()[..], &(body.len() as i32 + 4).to_be_bytes(), &crc.sum().to_be_bytes(), &body]
        .concat()
}

/// The values from offset 0 in format 0 or 1, and in one wrapper if they are compressed.
pub(crate) fn messages(magic: u8, codec: Codec, records: &[Record]) -> Vec<u8> {
    let plain = |((key, value), offset): (&Record, i64)| {
        message(offset, magic, Codec::None, Some(key), value.as_ref().unwrap())
    };
    let inner: Vec<u8> = records.iter().zip(0..).flat_map(plain).collect();
    if codec == Codec::None {
        return inner;
    }
    message(records.len() as i64 - 1, magic, codec, None, &codec.compress(&inner))
}

/// Encodes one word of a [sequence](draw_sequence).
///
/// A word is a record type: 1 is a commit, and 2 a classic group. A leading `-` makes it a tombstone. A suffix changes it:
/// `/cut` and `/key` remove the end of the value or the key, `/v9` sets the version, `/long` appends a byte, and `/type0`
/// and `/type99` replace the record type. A classic group can be `/simple`, `/member`, `/untyped` or `/duplicate`.
pub(crate) fn encode_word(word: &str, group: &str) -> Record {
    let (number, change) = word.split_once('/').unwrap_or((word, ""));
    let record_type: i16 = number.parse().unwrap();
    let (mut key, value) = match (record_type.abs(), change) {
        (OFFSET_COMMIT, _) => commit(group, 0, 7),
        (CLASSIC_GROUP, "simple") => classic_group(group, "", &[]),
        (CLASSIC_GROUP, "member") => classic_group(group, "connect", &["a"]),
        (CLASSIC_GROUP, "untyped") => classic_group(group, "", &["a"]),
        (CLASSIC_GROUP, "duplicate") => classic_group(group, "connect", &["a", "a"]),
        (CLASSIC_GROUP, _) => classic_group(group, "consumer", &[]),
        (other, _) => group_record(other, group),
    };

    let mut value = value.unwrap();
    match change {
        "cut" => value.truncate(value.len() - 1),
        "key" => key.truncate(key.len() - 1),
        "v9" => value[1] = 9,
        "long" => value.push(0),
        "type0" => key[1] = 0,
        "type99" => key[1] = 99,
        _ => {}
    }
    (key, (record_type > 0).then_some(value))
}

/// A change at one word of a sequence.
#[derive(Clone, Copy)]
enum Edit {
    Remove,
    RemoveEarlier,
    SwapWithPrevious,
    Damage,
    Insert,
}

const EDIT_WEIGHTS: [(Edit, u64); 5] = [
    (Edit::Remove, 3),
    (Edit::RemoveEarlier, 1),
    (Edit::SwapWithPrevious, 1),
    (Edit::Damage, 1),
    (Edit::Insert, 2),
];

/// Draws the records of one group id: one or two lives of a group, with records lost, added, swapped or damaged.
pub(crate) fn draw_sequence(rng: &mut Rng) -> String {
    let mut words = draw_life(rng);
    if rng.once_in(2) {
        words.extend(draw_life(rng));
    }

    for _ in 0..rng.below(4) {
        let at = rng.below(words.len() as u64) as usize;
        match rng.pick_weighted(&EDIT_WEIGHTS) {
            Edit::Remove if words.len() > 1 => drop(words.remove(at)),
            // Compaction removes the start of a log.
            Edit::RemoveEarlier => drop(words.drain(..at)),
            Edit::SwapWithPrevious => words.swap(at, at.saturating_sub(1)),
            Edit::Damage if !words[at].contains('/') => {
                words[at] += *rng.pick(&["/cut", "/key", "/v9", "/long", "/type99"])
            }
            // An edit that is impossible here becomes an insertion.
            Edit::Insert | Edit::Remove | Edit::Damage => {
                let other = rng.pick(&["1", "-1", "1/type0", "-2", "4", "-4", "15", "-15", "23", "-23"]);
                words.insert(at, other.to_string());
            }
        }
    }
    words.join(" ")
}

/// Draws the words that create a group of any kind, and usually those that delete it.
fn draw_life(rng: &mut Rng) -> Vec<String> {
    let is_deleted = !rng.once_in(3);
    if rng.once_in(3) {
        let first = rng.pick(&["1", "1", "2", "2", "2/simple", "2/member", "2/untyped", "2/duplicate"]);
        return [*first].into_iter().chain(is_deleted.then_some("-2")).map(str::to_owned).collect();
    }

    let family = rng.pick(&FAMILIES);
    let [group, target, member, member_target, current] = *family;
    let tombstones = [-current, -member_target, -target, -member, -group];
    family.iter().chain(tombstones.iter().filter(|_| is_deleted)).map(i16::to_string).collect()
}
