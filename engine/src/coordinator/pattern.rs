//! Transactional id patterns in the syntax of RE2/J, which Kafka uses for ListTransactions (KIP-1152).
//!
//! The `regex` crate gives several of the same spellings another meaning (`\w`, `\<`, `[a&&b]`, `{x}`), so a pattern
//! is translated token by token. Each literal and class is written out explicitly with the flags in effect.

use std::collections::HashSet;
use std::str::FromStr;

use regex::{Regex, RegexBuilder};

use crate::format::error::Error;

const PATTERN_BYTES_MAX: usize = 64 << 10;
const COMPILED_BYTES_MAX: usize = 32 << 20;
/// The limit on large character classes. They cost time and memory before `COMPILED_BYTES_MAX` is checked, because case
/// folding visits each of their members.
const LARGE_CLASSES_MAX: usize = 128;
const REPEAT_MAX: u32 = 1000;
/// A class that matches nothing: the intersection of `a` and `b`.
const EMPTY_CLASS: &str = "[a&&b]";
const POSIX_CLASSES: &str =
    "alnum alpha ascii blank cntrl digit graph lower print punct space upper word xdigit";

/// An RE2/J regular expression that must match a whole transactional id, as in Kafka's ListTransactions.
///
/// Matching takes time linear in the length of the id. Unlike in RE2/J, Unicode classes use current Unicode tables,
/// accept script codes such as `Latn`, and are fully case-folded under `(?i)`.
///
/// Parsing fails with [`Error::Config`] for invalid syntax and beyond these bounds: 64 KiB of text, 32 MiB compiled,
/// about 60 nested groups, and 128 Unicode classes or large case-insensitive classes.
///
/// ```
/// let pattern: redrive::coordinator::IdPattern = r"\Qapp.1\E-[\w-.]+".parse()?;
/// assert!(pattern.is_match("app.1-eu.west") && !pattern.is_match("my-app.1-eu"));
/// # Ok::<(), redrive::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct IdPattern(Regex);

impl IdPattern {
    /// Returns whether the pattern matches all of `id`.
    pub fn is_match(&self, id: &str) -> bool {
        self.0.is_match(id)
    }
}

impl FromStr for IdPattern {
    type Err = Error;

    fn from_str(pattern: &str) -> Result<Self, Error> {
        let invalid = |reason: &str| Error::Config { reason: format!("invalid RE2/J pattern: {reason}") };
        if pattern.len() > PATTERN_BYTES_MAX {
            return Err(invalid("longer than 64 KiB; shorten it"));
        }

        let mut translator = Translator { rest: pattern, ..Translator::default() };
        let translated = translator.translate().map_err(|reason| {
            let column = pattern.chars().count() - translator.rest.chars().count();
            invalid(&format!("at character {column}: {reason}"))
        })?;

        let regex = RegexBuilder::new(&translated).size_limit(COMPILED_BYTES_MAX).build();
        regex.map(Self).map_err(|_| invalid("too large or too deeply nested; simplify it"))
    }
}

/// A translated piece, or the reason why the pattern is invalid.
type Parsed<T> = Result<T, &'static str>;

#[derive(Clone, Copy, Default)]
struct Flags {
    ignore_case: bool,
    multi_line: bool,
    dot_all: bool,
}

/// Consumes an RE2/J pattern from left to right, and produces the syntax of the `regex` crate.
#[derive(Default)]
struct Translator<'a> {
    /// The part of the pattern that has not been consumed.
    rest: &'a str,
    flags: Flags,
    /// The flags to restore when each open group closes.
    groups: Vec<Flags>,
    /// The names of the groups so far, which must be unique.
    names: HashSet<&'a str>,
    large_classes: usize,
}

impl<'a> Translator<'a> {
    fn translate(&mut self) -> Parsed<String> {
        let mut out = String::from(r"\A(?:");
        let mut may_repeat = true;
        while !self.rest.is_empty() {
            if let Some(repeat) = self.repetition()? {
                // Output that ends in `:` or `|` is at the start of a group or of an alternative.
                if !may_repeat || out.ends_with([':', '|']) {
                    return Err("nothing to repeat; use `.*` to match any text");
                }
                // Drop the `?` of a lazy repetition. Greediness does not affect whether the whole id matches.
                self.eat("?");
                out += &repeat;
                may_repeat = false;
            } else {
                // RE2/J cannot repeat an unescaped literal brace.
                may_repeat = !self.rest.starts_with('{');
                out += &self.token()?;
            }
        }

        if self.groups.is_empty() { Ok(out + r")\z") } else { Err("unclosed group; add `)`") }
    }

    /// Consumes `prefix` if it is next, and returns whether it was.
    fn eat(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else { return false };
        self.rest = rest;
        true
    }

    /// Consumes the first of the RE2/J spellings in `translations` that is next, and returns its translation.
    fn eat_translated(&mut self, translations: &[(&str, &'static str)]) -> Option<&'static str> {
        for &(spelling, translation) in translations {
            if self.eat(spelling) {
                return Some(translation);
            }
        }
        None
    }

    /// Consumes `count` characters.
    fn take(&mut self, count: usize) -> Parsed<&'a str> {
        let (at, last) = self.rest.char_indices().nth(count - 1).ok_or("unexpected end of pattern")?;
        let taken;
        (taken, self.rest) = self.rest.split_at(at + last.len_utf8());
        Ok(taken)
    }

    /// Consumes text through `end`, and returns the part before it.
    fn until(&mut self, end: &str) -> Option<&'a str> {
        let taken;
        (taken, self.rest) = self.rest.split_once(end)?;
        Some(taken)
    }

    /// Consumes the argument of an escape. It is either in braces, as in `\x{1F600}`, or has `count` characters, as in
    /// `\x41`.
    fn argument(&mut self, count: usize) -> Parsed<&'a str> {
        if self.eat("{") { self.until("}").ok_or("unclosed brace; add `}`") } else { self.take(count) }
    }

    /// Consumes a repetition operator, if one is next. Braces around anything but counts are literals.
    fn repetition(&mut self) -> Parsed<Option<String>> {
        if let Some(operator) = self.eat_translated(&[("*", "*"), ("+", "+"), ("?", "{0,1}")]) {
            return Ok(Some(operator.to_owned()));
        }

        let braces = self.rest.strip_prefix('{').and_then(|rest| rest.split_once('}'));
        let Some((counts, rest)) = braces else { return Ok(None) };

        // The forms are `{min}`, `{min,}` and `{min,max}`. In the first two, only `min` needs checking.
        let (min_text, max_text) = counts.split_once(',').unwrap_or((counts, ""));
        let Some(min) = repeat_count(min_text) else { return Ok(None) };
        let max = if max_text.is_empty() { Some(min) } else { repeat_count(max_text) };
        let Some(max) = max else { return Ok(None) };

        self.rest = rest;
        if min > max || max > REPEAT_MAX {
            return Err("repeat counts must be in ascending order and at most 1000");
        }
        Ok(Some(format!("{{{counts}}}")))
    }

    /// Translates the next token, which is not a repetition operator.
    fn token(&mut self) -> Parsed<String> {
        let Flags { ignore_case, multi_line, dot_all } = self.flags;
        let fixed = [
            ("|", "|"),
            ("^", if multi_line { "(?m:^)" } else { "^" }),
            ("$", if multi_line { "(?m:$)" } else { "$" }),
            (".", if dot_all { "(?s:.)" } else { "." }),
            (r"\A", "^"),
            (r"\z", "$"),
            (r"\b", r"(?-u:\b)"),
            (r"\B", r"(?-u:\B)"),
        ];

        let atom = |set: String| if ignore_case { format!("(?i:{set})") } else { set };
        Ok(if let Some(translation) = self.eat_translated(&fixed) {
            translation.to_owned()
        } else if self.eat("(") {
            self.group()?.to_owned()
        } else if self.eat(")") {
            self.flags = self.groups.pop().ok_or(r"unopened group; use `\)` for a parenthesis")?;
            ")".to_owned()
        } else if self.eat(r"\Q") {
            let quoted = self.until(r"\E").unwrap_or_else(|| std::mem::take(&mut self.rest));
            quoted.chars().map(|c| atom(range(c.into(), c.into()))).collect()
        } else if self.eat("[") {
            atom(self.bracketed_class()?)
        } else if let Some(class) = self.escaped_class()? {
            atom(class)
        } else {
            let code = self.code_point()?;
            atom(range(code, code))
        })
    }

    /// Translates what follows `(`: the start of a group, or a change of flags.
    fn group(&mut self) -> Parsed<&'static str> {
        let outer = self.flags;
        if self.eat("?P<") || self.eat("?<") {
            let name = self.until(">").unwrap_or_default();
            let is_word = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
            if name.is_empty() || !is_word || !self.names.insert(name) {
                return Err("invalid or duplicate group name; lookbehind is not supported");
            }
        } else if self.eat("?") {
            let mut enable = true;
            loop {
                match self.take(1)? {
                    "i" => self.flags.ignore_case = enable,
                    "m" => self.flags.multi_line = enable,
                    "s" => self.flags.dot_all = enable,
                    // `U` swaps greedy and lazy matching, which does not affect whether the whole id matches.
                    "U" => {}
                    "-" if enable && !self.rest.starts_with([':', ')']) => enable = false,
                    ":" => break,
                    ")" => return Ok(""),
                    _ => return Err("the flags are i, m, s and U; lookahead is not supported"),
                }
            }
        }

        self.groups.push(outer);
        Ok("(?:")
    }

    /// Translates what follows `[`. The first member may be a literal `]`, so the end is checked after each member.
    fn bracketed_class(&mut self) -> Parsed<String> {
        let mut out = String::from(if self.eat("^") { "[^" } else { "[" });
        while !self.rest.is_empty() {
            out += &self.class_member()?;
            if self.eat("]") {
                return Ok(out + "]");
            }
        }
        Err("unclosed character class; add `]`")
    }

    /// Translates one member of a bracketed class: a POSIX class such as `[:alpha:]`, an escaped class such as `\d`, a
    /// range such as `a-z`, or a single character.
    fn class_member(&mut self) -> Parsed<String> {
        // Without a closing `:]`, the `[` is a literal.
        let posix_class = if self.rest.starts_with("[:") { self.until(":]") } else { None };
        if let Some(posix_class) = posix_class {
            let name = posix_class.get("[:".len()..).unwrap_or_default();
            if !POSIX_CLASSES.split(' ').any(|known| known == name.strip_prefix('^').unwrap_or(name)) {
                return Err("unknown POSIX class");
            }
            if self.flags.ignore_case && name.starts_with('^') {
                self.count_large_class()?;
            }
            return Ok(format!("[:{name}:]"));
        }

        if let Some(class) = self.escaped_class()? {
            return Ok(class);
        }

        let first = self.code_point()?;
        let mut last = first;
        // A hyphen just before the closing bracket is a literal.
        if !self.rest.starts_with("-]") && self.eat("-") {
            last = self.code_point()?;
        }
        let width = last.checked_sub(first).ok_or(r"reversed range; use `\-` for a hyphen")?;
        if self.flags.ignore_case && width > 0xff {
            self.count_large_class()?;
        }
        Ok(range(first, last))
    }

    /// Consumes `\d`, `\s`, `\w` (all ASCII only), `\p` or the negation of one, if it is next.
    fn escaped_class(&mut self) -> Parsed<Option<String>> {
        let escapes = [r"\d", r"\D", r"\s", r"\S", r"\w", r"\W", r"\p", r"\P"];
        let Some(escape) = escapes.into_iter().find(|escape| self.rest.starts_with(*escape)) else {
            return Ok(None);
        };
        self.eat(escape);

        let mut negated = escape.ends_with(char::is_uppercase);
        let is_unicode = escape.ends_with(['p', 'P']);
        if is_unicode || (negated && self.flags.ignore_case) {
            self.count_large_class()?;
        }

        let members = match escape {
            r"\d" | r"\D" => "0-9".to_owned(),
            r"\s" | r"\S" => r"\t\n\f\r ".to_owned(),
            r"\w" | r"\W" => "0-9A-Za-z_".to_owned(),
            _ => {
                let name = self.argument(1)?;
                // A caret negates the class once more: `\P{^Greek}` means `\p{Greek}`.
                negated ^= name.starts_with('^');
                unicode_class(name.strip_prefix('^').unwrap_or(name))
                    .ok_or("unknown Unicode class; use a category such as Lu or a script such as Greek")?
            }
        };
        Ok(Some(format!("[{}{members}]", if negated { "^" } else { "" })))
    }

    /// Counts a class against [`LARGE_CLASSES_MAX`].
    fn count_large_class(&mut self) -> Parsed<()> {
        self.large_classes += 1;
        if self.large_classes > LARGE_CLASSES_MAX {
            Err("too many large classes; simplify it")
        } else {
            Ok(())
        }
    }

    /// Consumes one literal character, escaped or not.
    fn code_point(&mut self) -> Parsed<u32> {
        let is_escape = self.eat("\\");
        let octal_digits = self.rest.bytes().take(3).take_while(|byte| matches!(byte, b'0'..=b'7')).count();

        // An octal escape starts with 0 or has at least two digits.
        if is_escape && (octal_digits > 1 || self.rest.starts_with('0')) {
            return parse_code_point(self.take(octal_digits)?, 8);
        }

        let character = self.take(1)?.chars().next().unwrap_or_default();
        // An escaped character that is not an ASCII letter or digit stands for itself.
        if !is_escape || !character.is_ascii_alphanumeric() {
            return Ok(u32::from(character));
        }

        let control = match character {
            'x' => return parse_code_point(self.argument(2)?, 16),
            'a' => '\x07',
            'f' => '\x0c',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'v' => '\x0b',
            _ => return Err(r"unsupported escape; use `\\` for a backslash"),
        };
        Ok(u32::from(control))
    }
}

/// Parses a count of a repetition, which is all digits and has no leading zero. A count that overflows saturates.
fn repeat_count(text: &str) -> Option<u32> {
    let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let has_leading_zero = text.len() > 1 && text.starts_with('0');
    if !is_number || has_leading_zero {
        return None;
    }
    Some(text.parse().unwrap_or(u32::MAX))
}

/// Parses the digits of an octal or hexadecimal escape.
fn parse_code_point(digits: &str, radix: u32) -> Parsed<u32> {
    match u32::from_str_radix(digits, radix) {
        // Rust accepts a plus sign, but RE2/J does not.
        Ok(code) if !digits.starts_with('+') && code <= u32::from(char::MAX) => Ok(code),
        _ => Err("invalid character code"),
    }
}

/// Returns a class of the code points from `first` to `last`. A bound that is a surrogate moves inward to the nearest
/// character, since no id contains a surrogate.
fn range(first: u32, last: u32) -> String {
    let first = char::from_u32(first).map_or(0xe000, u32::from);
    let last = char::from_u32(last).map_or(0xd7ff, u32::from);
    if first > last { EMPTY_CLASS.to_owned() } else { format!(r"[\x{{{first:x}}}-\x{{{last:x}}}]") }
}

/// Translates a general category or script. RE2/J has no other properties.
fn unicode_class(name: &str) -> Option<String> {
    let is_title_case = |word: &str| {
        word.starts_with(|c: char| c.is_ascii_uppercase())
            && word.bytes().skip(1).all(|byte| byte.is_ascii_lowercase())
    };
    let class = match name {
        "Any" => r"\p{Any}".to_owned(),
        "C" => r"\p{gc=Cc}\p{gc=Cf}\p{gc=Co}".to_owned(),
        "Cs" => EMPTY_CLASS.to_owned(),
        "Cn" | "Lc" => return None,
        name if !name.split('_').all(is_title_case) => return None,
        // A name of one or two letters is a general category, except for the script Yi.
        name if name.len() <= 2 && name != "Yi" => format!(r"\p{{gc={name}}}"),
        _ => format!(r"\p{{sc={name}}}"),
    };
    Regex::new(&class).is_ok().then_some(class)
}
