//! Compares the distinguished names of certificates, in the canonical form of Java's `X500Principal`.

use der::asn1::ObjectIdentifier;
use der::oid::db::rfc4519;
use der::{Tag, Tagged};
use x509_cert::attr::AttributeTypeAndValue;
use x509_cert::name::Name;

use crate::text::truncate_and_escape;

/// The attributes that RFC 2253 names. Java compares all others, such as an email address, byte for byte.
const TEXT_ATTRIBUTES: [ObjectIdentifier; 9] = [
    rfc4519::C,
    rfc4519::CN,
    rfc4519::DC,
    rfc4519::L,
    rfc4519::O,
    rfc4519::OU,
    rfc4519::ST,
    rfc4519::STREET,
    rfc4519::UID,
];

pub(super) fn same_name(a: &Name, b: &Name) -> bool {
    a == b || parts(a) == parts(b)
}

/// Whether `name` is `base`, or below it.
pub(super) fn is_in_subtree(name: &Name, base: &Name) -> bool {
    parts(name).starts_with(&parts(base))
}

pub(super) fn shown(name: &Name) -> String {
    format!("\"{}\"", truncate_and_escape(&name.to_string(), 200))
}

/// The parts of a name from the root down. The attributes within a part are sorted, because their order does not
/// matter.
fn parts(name: &Name) -> Vec<Vec<String>> {
    let mut parts = Vec::new();
    for part in name.iter_rdn() {
        let mut attributes: Vec<_> = part.iter().map(canonical).collect();
        attributes.sort_unstable();
        parts.push(attributes);
    }
    parts
}

/// An attribute in a form that can be compared. Text ignores case, and leading, trailing and repeated spaces.
fn canonical(attribute: &AttributeTypeAndValue) -> String {
    let AttributeTypeAndValue { oid, value } = attribute;
    let is_text =
        TEXT_ATTRIBUTES.contains(oid) && matches!(value.tag(), Tag::PrintableString | Tag::Utf8String);
    let Some(text) = str::from_utf8(value.value()).ok().filter(|_| is_text) else {
        return format!("{oid}#{}{:?}", value.tag(), value.value());
    };

    // Java's `trim` also removes control characters.
    let text = text.trim_matches(|character| character <= ' ');
    let words: Vec<_> = text.split(' ').filter(|word| !word.is_empty()).collect();
    format!("{oid}={}", words.join(" ").to_uppercase().to_lowercase())
}

#[cfg(test)]
mod tests {
    use der::Any;

    use super::*;

    #[test]
    fn control_characters_around_a_name_do_not_make_it_another() {
        let of = |text: &str| {
            let value = Any::new(Tag::Utf8String, text.as_bytes()).expect("a short text");
            canonical(&AttributeTypeAndValue { oid: TEXT_ATTRIBUTES[0], value })
        };
        assert_eq!(of("\n Evil  Corp\t"), of("evil corp"));
        assert_ne!(of("evil\tcorp"), of("evil corp"));
    }
}
