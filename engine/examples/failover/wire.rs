//! What passes between the processes: a line of words, and bytes. Each request has a connection of its own.

use std::io::{self, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::str::{FromStr, SplitWhitespace};
use std::time::Duration;

/// More than any message here has.
const BYTES_MAX: u32 = 16 << 20;

/// What everything here may fail with.
pub(crate) type Fault = Box<dyn std::error::Error + Send + Sync>;

/// A request, or the answer to one, which begins with the name of one of Kafka's errors, or with NONE.
#[derive(Clone, Debug, Default)]
pub(crate) struct Message {
    pub(crate) line: String,
    pub(crate) body: Vec<u8>,
}

impl From<&str> for Message {
    fn from(line: &str) -> Self {
        Self { line: line.to_owned(), body: Vec::new() }
    }
}

impl From<String> for Message {
    fn from(line: String) -> Self {
        Self { line, body: Vec::new() }
    }
}

impl Message {
    pub(crate) fn words(&self) -> Words<'_> {
        Words(self.line.split_whitespace())
    }
}

/// The words of a line, one after the other.
pub(crate) struct Words<'a>(pub(crate) SplitWhitespace<'a>);

impl<'a> Words<'a> {
    pub(crate) fn word(&mut self) -> Result<&'a str, Fault> {
        self.0.next().ok_or_else(|| "a message ends too early".into())
    }

    pub(crate) fn number<T: FromStr<Err: std::error::Error + Send + Sync + 'static>>(
        &mut self,
    ) -> Result<T, Fault> {
        Ok(self.word()?.parse()?)
    }
}

/// Where a process listens: a broker by its number, the controller as −1.
pub(crate) fn address(folder: &Path, process: i32) -> PathBuf {
    folder.join(format!("{process}.socket"))
}

pub(crate) fn listen(address: &Path) -> io::Result<UnixListener> {
    // Left by a process that was killed.
    match std::fs::remove_file(address) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => UnixListener::bind(address),
    }
}

/// Sends a request to a process. A timeout is an error that leaves the outcome unknown.
pub(crate) fn call(address: &Path, request: &Message, at_most: Duration) -> io::Result<Message> {
    let mut stream = UnixStream::connect(address)?;
    stream.set_read_timeout(Some(at_most))?;
    write(&mut stream, request)?;
    read(&mut stream)
}

pub(crate) fn write(stream: &mut UnixStream, Message { line, body }: &Message) -> io::Result<()> {
    let mut bytes = Vec::with_capacity(8 + line.len() + body.len());
    for part in [line.as_bytes(), body] {
        let length = u32::try_from(part.len()).map_err(io::Error::other)?;
        bytes.extend(length.to_be_bytes());
        bytes.extend(part);
    }
    stream.write_all(&bytes)
}

pub(crate) fn read(stream: &mut UnixStream) -> io::Result<Message> {
    let mut part = || {
        let mut length = [0; 4];
        stream.read_exact(&mut length)?;
        let length = u32::from_be_bytes(length);
        if length > BYTES_MAX {
            return Err(io::Error::other("a message is too long"));
        }
        let mut bytes = vec![0; length as usize];
        stream.read_exact(&mut bytes)?;
        Ok(bytes)
    };
    let line = String::from_utf8(part()?).map_err(io::Error::other)?;
    Ok(Message { line, body: part()? })
}
