//! Command-line flags.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::value_parser;
use tracing::level_filters::LevelFilter;

use crate::{groups, replication};

const EXAMPLES: &str = "\
Examples:
  One node, with metrics:
    redrive-server --log-dir data --listen 127.0.0.1:9092 --metrics-listen 127.0.0.1:9404
  The first of three nodes:
    redrive-server --log-dir data-1 --listen 127.0.0.1:9091 --node-id 1 \\
      --peers 1=127.0.0.1:9191,2=127.0.0.1:9192,3=127.0.0.1:9193";

/// The settings of a [`Server`](crate::Server), parsed from flags with [`clap::Parser`].
#[derive(Clone, Debug, clap::Parser)]
#[command(name = "redrive-server", version, about, long_about = None, after_help = EXAMPLES)]
pub struct Config {
    /// The log directory, which is created with mode 0700 if it is missing
    #[arg(long, value_name = "DIR")]
    pub(crate) log_dir: PathBuf,
    /// The address for Kafka clients. Port 0 picks a free port
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:9092")]
    pub(crate) listen: SocketAddr,
    /// The address that clients are told to connect to [default: that of --listen]
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_host_and_port)]
    pub(crate) advertise: Option<(String, u16)>,
    /// Serve Prometheus metrics at /metrics on this address
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) metrics_listen: Option<SocketAddr>,
    /// Allow listeners outside loopback. Anyone who can connect can read and write everything
    #[arg(long)]
    pub(crate) allow_remote: bool,
    /// Set a store property, such as transaction.state.log.num.partitions=50. Can be repeated
    #[arg(long = "set", value_name = "PROPERTY=VALUE", value_parser = parse_property)]
    pub(crate) properties: Vec<(String, String)>,
    /// The partition count of auto-created topics
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(i32).range(1..=100_000))]
    pub(crate) default_partitions: i32,
    /// The detail of the log on standard error: off, error, warn, info, debug or trace
    #[arg(long, value_name = "LEVEL", default_value = "info")]
    pub(crate) log_level: LevelFilter,
    #[command(flatten)]
    pub(crate) limits: Limits,
    #[command(flatten)]
    pub(crate) groups: groups::Options,
    #[command(flatten)]
    pub(crate) replication: replication::Options,
}

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Limits")]
pub(crate) struct Limits {
    /// Close new client connections while this many are open, or fewer if `ulimit -n` is low
    #[arg(long, value_name = "N", default_value_t = 2000, value_parser = value_parser!(u32).range(1..))]
    pub(crate) max_connections: u32,
    /// Close a connection that announces a larger request
    #[arg(long, value_name = "BYTES", default_value_t = 16 << 20, value_parser = value_parser!(u32).range(1024..=16 << 20))]
    pub(crate) max_request_bytes: u32,
    /// Memory for large requests in flight. Partly received requests, responses and long polls each get the same again
    #[arg(long, value_name = "BYTES", default_value_t = 256 << 20, value_parser = value_parser!(u32).range(1024..))]
    pub(crate) max_in_flight_bytes: u32,
    /// Close a connection that takes longer to send a request or to read a response
    #[arg(long, value_name = "MS", default_value_t = 30_000, value_parser = value_parser!(u32).range(1..))]
    pub(crate) transfer_timeout_ms: u32,
    /// Refuse a new topic that would bring all topics above this many partitions
    #[arg(long, value_name = "N", default_value_t = 2000)]
    pub(crate) max_partitions: u32,
    /// Refuse a new transactional id that is longer
    #[arg(long, value_name = "BYTES", default_value_t = 512, value_parser = value_parser!(u16).range(1..=32_767))]
    pub(crate) max_transactional_id_bytes: u16,
    /// Refuse a new transactional id while this many exist. The product of both limits bounds the ids' size
    #[arg(long, value_name = "N", default_value_t = 20_000_000)]
    pub(crate) max_transactional_ids: u64,
}

fn parse_host_and_port(text: &str) -> Result<(String, u16), &'static str> {
    const EXPECTED: &str = "expected HOST:PORT, such as localhost:9092";
    let (host, port) = text.rsplit_once(':').ok_or(EXPECTED)?;
    // An IPv6 address is written in brackets.
    let host = host.trim_matches(['[', ']']);
    let port: u16 = port.parse().map_err(|_| EXPECTED)?;

    let is_valid_host = (1..=255).contains(&host.len()) && !host.contains(['/', ' ']);
    if is_valid_host && port != 0 { Ok((host.to_owned(), port)) } else { Err(EXPECTED) }
}

fn parse_property(text: &str) -> Result<(String, String), &'static str> {
    let (property, value) = text.split_once('=').ok_or("expected PROPERTY=VALUE")?;
    Ok((property.to_owned(), value.to_owned()))
}
