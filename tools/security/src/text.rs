//! Formats times, counts and untrusted text for messages.

use std::time::Duration;

use jiff::Timestamp;

/// The current Unix time in ms.
pub(crate) fn now_ms() -> i64 {
    Timestamp::now().as_millisecond()
}

/// Formats Unix time in ms as `2026-11-30 20:25:01.123`.
pub(crate) fn utc(ms: i64) -> String {
    match Timestamp::from_millisecond(ms) {
        Ok(time) => time.strftime("%F %T%.3f").to_string(),
        Err(_) => format!("{ms} ms"),
    }
}

pub(crate) fn duration(time: Duration) -> String {
    match time.as_secs() {
        0 => format!("{} ms", time.as_millis()),
        _ => format!("{} s", time.as_secs_f32()),
    }
}

pub(crate) fn counted(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Truncates a peer's text, and escapes the characters that are not printable.
pub(crate) fn truncate_and_escape(text: &str, chars_max: usize) -> String {
    let mut shown = String::new();
    for (index, character) in text.chars().enumerate() {
        if index == chars_max {
            return shown + "…";
        }
        match character {
            '"' | '\'' => shown.push(character),
            _ => shown.extend(character.escape_debug()),
        }
    }
    shown
}

/// Quotes one word for a shell.
pub(crate) fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "/._-+=:,@%".contains(c);
    match !text.is_empty() && text.chars().all(is_plain) {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untrusted_text_stays_text() {
        assert_eq!(truncate_and_escape("é'\x1b[1m\u{202e}ab", 8), r"é'\u{1b}[1m\u{202e}a…");
        assert_eq!(shell_word("it's; $(a)"), r"'it'\''s; $(a)'");
    }

    #[test]
    fn times_have_milliseconds() {
        assert_eq!(utc(86_400_000), "1970-01-02 00:00:00.000");
        assert_eq!([100, 1500, 10_000].map(Duration::from_millis).map(duration), ["100 ms", "1.5 s", "10 s"]);
    }
}
