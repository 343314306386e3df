//! Parses the value of `sasl.jaas.config`, such as `LoginModule required username="a" password="b";`.
//!
//! It follows Kafka's `JaasConfig`, which uses Java's `StreamTokenizer`, so that both read the same password.

use std::collections::HashMap;

type Options = HashMap<String, String>;

/// Returns the options of the login module. An error never quotes the text.
///
/// The text is first parsed by Kafka's rules. If that fails, it is parsed in *lenient* mode, which also accepts a
/// missing final semicolon, and an unquoted value with any characters.
pub(super) fn options(config: &str) -> Result<Options, &'static str> {
    parse(config, Mode::Strict).or_else(|_| parse(config, Mode::Lenient))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Strict,
    Lenient,
}

fn parse(config: &str, mode: Mode) -> Result<Options, &'static str> {
    let is_lenient = mode == Mode::Lenient;
    let mut tokens = Tokens { rest: config, is_lenient };
    let mut options = Options::new();
    let flags = ["required", "requisite", "sufficient", "optional"];
    match (tokens.next()?, tokens.next()?) {
        (Token::Text(_), Token::Text(flag)) if flags.contains(&&*flag.to_lowercase()) => {}
        _ => return Err("must start with a login module and the word required"),
    }

    loop {
        match tokens.next()? {
            // Kafka takes a no-break space for a letter. Ignoring the option that it hides could change the credentials.
            Token::Text(name) if !name.is_ascii() => {
                return Err("has an option whose name is not ASCII, such as one after a no-break space");
            }
            Token::Text(name) => {
                let separator = tokens.next()?;
                let value = tokens.value()?;
                let (Token::Other('='), Token::Text(value)) = (separator, value) else {
                    return Err("has an option without a value");
                };
                options.insert(name, value);
            }
            Token::Other(';') => {
                return match tokens.next()? {
                    Token::End => Ok(options),
                    _ => Err("has text after its semicolon, but a client takes one login module"),
                };
            }
            Token::End if is_lenient => return Ok(options),
            _ => return Err("has a stray character between its options"),
        }
    }
}

#[derive(PartialEq, Eq)]
enum Token {
    /// A word or a quoted string.
    Text(String),
    Other(char),
    End,
}

struct Tokens<'a> {
    rest: &'a str,
    is_lenient: bool,
}

impl Tokens<'_> {
    fn next(&mut self) -> Result<Token, &'static str> {
        let starts_word = |c: char| c.is_ascii_alphabetic() || "_$".contains(c) || c >= '\u{a0}';
        loop {
            self.skip_spaces();
            if let Some(comment) = self.rest.strip_prefix("/*") {
                self.rest = comment.split_once("*/").map_or("", |(_, rest)| rest);
            } else if self.rest.starts_with('/') {
                // For `StreamTokenizer`, a single slash starts a comment.
                self.take_while(|c| !"\r\n".contains(c));
            } else if self.rest.starts_with(starts_word) {
                return Ok(Token::Text(
                    self.take_while(|c| starts_word(c) || c.is_ascii_digit() || ".-".contains(c)),
                ));
            } else {
                return match self.take_char() {
                    Some(quote @ ('"' | '\'')) => self.quoted(quote).map(Token::Text),
                    Some(other) => Ok(Token::Other(other)),
                    None => Ok(Token::End),
                };
            }
        }
    }

    /// Reads an option's value. In lenient mode, an unquoted value may have any characters.
    fn value(&mut self) -> Result<Token, &'static str> {
        self.skip_spaces();
        let is_bare = |c: char| c > ' ' && !";\"'".contains(c);
        if self.is_lenient && self.rest.starts_with(is_bare) && !self.rest.starts_with("/*") {
            return Ok(Token::Text(self.take_while(is_bare)));
        }
        self.next()
    }

    /// Reads up to the closing quote, or the end of the line.
    fn quoted(&mut self, quote: char) -> Result<String, &'static str> {
        let mut text = String::new();
        while let Some(c) = self.take_if(|c| c != quote && !"\r\n".contains(c)) {
            if c != '\\' {
                text.push(c);
            } else if let Some(escaped) = self.escaped() {
                text.push(escaped);
            }
        }
        if self.rest.is_empty() {
            return Err("has an unclosed quote");
        }
        self.take_if(|c| c == quote);
        Ok(text)
    }

    /// Reads the rest of an escape, after its backslash.
    fn escaped(&mut self) -> Option<char> {
        Some(match self.take_char()? {
            first @ '0'..='7' => {
                // An octal escape has up to three digits, and is at most \377.
                let more = if first <= '3' { 2 } else { 1 };
                let digits = std::iter::from_fn(|| self.take_if(|c| c.is_digit(8))).take(more);
                digits.fold(first as u8 - b'0', |byte, digit| byte * 8 + (digit as u8 - b'0')).into()
            }
            'a' => '\x07',
            'b' => '\x08',
            'f' => '\x0c',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'v' => '\x0b',
            other => other,
        })
    }

    fn skip_spaces(&mut self) {
        self.rest = self.rest.trim_start_matches(|c| c <= ' ');
    }

    fn take_char(&mut self) -> Option<char> {
        self.take_if(|_| true)
    }

    fn take_if(&mut self, accepts: impl Fn(char) -> bool) -> Option<char> {
        let c = self.rest.chars().next().filter(|c| accepts(*c))?;
        self.rest = &self.rest[c.len_utf8()..];
        Some(c)
    }

    fn take_while(&mut self, accepts: impl Fn(char) -> bool) -> String {
        std::iter::from_fn(|| self.take_if(&accepts)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn password(rest: &str, is_lenient: bool) -> Result<String, &'static str> {
        let config = format!("a.b.LoginModule Required username=ops {rest}");
        let options = if is_lenient { options(&config) } else { parse(&config, Mode::Strict) };
        Ok(options?.remove("password").unwrap_or_default())
    }

    /// The expected values are those of `JaasConfig` in Kafka 4.4.0.
    #[test]
    fn comments_quotes_and_escapes_give_kafkas_values() {
        for (rest, expected) in [
            (r#"password="new"; // password="old""#, "new"),
            (r#"password="new" /* password="old" */;"#, "new"),
            (r#"/* password="old"; */ password /**/ = /***/ 'new' ; /* open"#, "new"),
            ("password=new / password=old\n;", "new"),
            (r#"password="old" password="new";"#, "new"),
            (r#"password="a//b/*c*/;d='e'";"#, "a//b/*c*/;d='e'"),
            (r#"password="new" other='password="old"' my.password=old;"#, "new"),
            (r#""password"='a"b\'c';"#, "a\"b'c"),
            (r#"password="\a\b\f\n\r\t\v\\\q\u0041";"#, "\x07\x08\x0c\n\r\t\x0b\\qu0041"),
            (r#"password="\101\60x\4777\3778\8";"#, "A0x'77\u{ff}88"),
            ("password=\"ab\n;", "ab"),
            ("password=$a-b_c.9é€;", "$a-b_c.9é€"),
        ] {
            assert_eq!(password(rest, false).as_deref(), Ok(expected), "{rest}");
        }
    }

    #[test]
    fn bare_values_and_a_missing_semicolon_are_accepted_unlike_in_kafka() {
        for (rest, expected) in
            [("password=123;", "123"), ("password=a@b/c=;", "a@b/c="), ("password='a' // password=b", "a")]
        {
            assert!(password(rest, false).is_err(), "{rest}");
            assert_eq!(password(rest, true).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn malformed_entries_name_their_cause() {
        for (rest, cause) in [
            ("password=\"a;", "unclosed quote"),
            ("password;", "without a value"),
            ("password=\"a\"b\";", "unclosed quote"),
            (", password=a;", "stray character"),
            ("password='a'\u{a0}awsProfileName=b;", "name is not ASCII"),
            ("password=a; Second required;", "one login module"),
        ] {
            assert!(password(rest, true).unwrap_err().contains(cause), "{rest}");
        }
        assert!(options("KafkaClient { M required; };").unwrap_err().contains("must start with"));
    }
}
