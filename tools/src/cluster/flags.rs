//! The options that select a cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use redrive::internals::java_properties;
use redrive_security::sasl::Command;

use super::client::Client;
use super::properties::{Properties, read_file};
use crate::failure::Failure;
use crate::input::values::parse_duration;
use crate::output::console::{Console, Style};
use crate::process::signals::{ForcedExit, cancel_on_signal};

#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct ClusterFlags {
    /// Brokers of a live cluster, separated by commas
    #[arg(long, alias = "bootstrap-servers", value_name = "HOST:PORT")]
    pub(crate) bootstrap_server: Option<String>,

    /// Java or librdkafka client properties with TLS and SASL settings
    #[arg(long, value_name = "FILE", requires = "bootstrap_server")]
    pub(crate) command_config: Option<PathBuf>,

    /// Log in with the OAuth token that this shell command prints
    ///
    /// It prints a token or a token endpoint's JSON, or for MSK IAM the JSON of a credential process. It is run again
    /// before the token expires.
    #[arg(long, value_name = "COMMAND", requires = "command_config", hide_short_help = true)]
    token_command: Option<Command>,

    /// How long to retry an unavailable broker, leader or token endpoint [default: 30s]
    ///
    /// If it is given, a topic that does not exist yet is also awaited.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, requires = "bootstrap_server", hide_short_help = true)]
    timeout: Option<Duration>,
}

/// For a command that reads either files or a live cluster: makes each of the [`ClusterFlags`] conflict with the arguments
/// that need files.
///
/// `--timeout` requires `--bootstrap-server`, so `LOG_DIR --timeout 5s` should be an error. But clap does not require an
/// option that conflicts with a given argument, as `--bootstrap-server` does with LOG_DIR. So every option declares the
/// conflict itself.
pub(crate) fn conflicts_with_files(needs_files: &'static [&'static str]) -> impl Fn(clap::Arg) -> clap::Arg {
    move |arg| match arg.get_id().as_str() {
        "bootstrap_server" | "command_config" | "token_command" | "timeout" => {
            arg.conflicts_with_all(needs_files)
        }
        _ => arg,
    }
}

impl ClusterFlags {
    /// Reads the settings, without connecting. A signal cancels the client.
    pub(crate) fn client(&self, console: &mut Console) -> Result<Client, Failure> {
        self.new_client(ForcedExit::IfBlocked, console)
    }

    /// Like [`Self::client`], for a command that may run as a service. SIGTERM never forces such a command to exit, so
    /// that it has time to save its result.
    pub(crate) fn service_client(&self, console: &mut Console) -> Result<Client, Failure> {
        self.new_client(ForcedExit::OnSecondInterrupt, console)
    }

    fn new_client(&self, forced_exit: ForcedExit, console: &mut Console) -> Result<Client, Failure> {
        let servers = self.bootstrap_server.as_deref().unwrap_or_default().trim_end_matches(',');
        let bootstrap = servers.split(',').map(address).collect::<Result<_, _>>()?;

        let path = self.command_config.as_deref();
        let bytes = match path {
            Some(path) => read_file(path).map_err(Failure::Input)?,
            None => Vec::new(),
        };
        let in_file = |text: String| format!("{}: {text}", path.unwrap_or(Path::new("")).display());
        let invalid = |text| Failure::Usage(in_file(text));
        let mut properties = Properties::parse(&bytes, java_properties).map_err(invalid)?;

        let client = Client::new(
            bootstrap,
            &mut properties,
            self.token_command.clone(),
            cancel_on_signal(forced_exit)?,
        );
        // Print the warnings before returning any error of `Client::new`, because they may explain it.
        for warning in &properties.warnings {
            console.say(Style::Warning, in_file(warning.clone()));
        }

        let mut client = client.map_err(invalid)?;
        client.retry_timeout = self.timeout;
        if let Some(unused) = properties.unused() {
            console
                .say(Style::Warning, in_file(format!("ignoring unsupported or unused settings: {unused}")));
        }
        Ok(client)
    }

    /// The `--token-command` option for a printed `redrive` command line, if the login needs one. Its value is a
    /// placeholder, because the user's real token command may contain a secret.
    pub(crate) fn token_placeholder(&self) -> &'static str {
        if self.token_command.is_some() { " --token-command COMMAND" } else { "" }
    }
}

/// Checks `host:port`, and drops a listener name such as `SSL://`. The error does not quote the address, because a URL
/// may hold a password.
fn address(text: &str) -> Result<String, Failure> {
    let address = text.split_once("://").map_or(text, |(_, address)| address).trim();
    match address.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && !host.contains('@') && port.parse::<u16>().is_ok() => {
            Ok(address.to_owned())
        }
        _ => Err(Failure::Usage("write --bootstrap-server like kafka-1:9092,kafka-2:9092".to_owned())),
    }
}
