//! Truststores and keystores.
//!
//! PEM is read directly. `openssl` or `keytool` converts the other formats through a pipe, which saves linking some
//! sixty crates for legacy ciphers and ASN.1. Passwords reach them by the environment, which other users cannot read.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::properties::{Properties, read_file};

type Certificates = Vec<CertificateDer<'static>>;

const JKS_MAGIC: &[u8] = b"\xfe\xed\xfe\xed";

/// Returns the configured CA certificates, or else the system's.
pub(super) fn trusted(properties: &mut Properties) -> Result<Certificates, String> {
    let inline = properties.take("ssl.truststore.certificates");
    let pem = match Store::open(properties, "ssl.truststore")? {
        None => inline,
        Some(store) if store.bytes.starts_with(JKS_MAGIC) => Some(store.list_with_keytool()?),
        Some(store) => Some(store.pem().or_else(|error| store.list_with_keytool().map_err(|_| error))?),
    };
    Ok(pem.map_or_else(|| rustls_native_certs::load_native_certs().certs, |pem| certificates(&pem)))
}

/// Returns the client's certificate chain and private key, if they are configured.
pub(super) fn identity(
    properties: &mut Properties,
) -> Result<Option<(Certificates, PrivateKeyDer<'static>)>, String> {
    let inline = ["ssl.keystore.key", "ssl.keystore.certificate.chain"].map(|key| properties.take(key));
    let pem = match Store::open(properties, "ssl.keystore")? {
        Some(store) if store.bytes.starts_with(JKS_MAGIC) => {
            return Err("ssl.keystore.location: private keys in JKS format are not supported; convert the file with \
                        `keytool -importkeystore -srckeystore FILE -destkeystore client.p12 -deststoretype PKCS12`"
                .to_owned());
        }
        Some(store) => store.pem()?,
        None if inline == [None, None] => return Ok(None),
        None => inline.into_iter().flatten().collect::<Vec<_>>().join("\n"),
    };
    let password = properties.take("ssl.key.password").unwrap_or_default();
    let decrypted = pem_blocks(&pem, "ENCRYPTED PRIVATE KEY").next().map(|key| {
        convert("openssl", &["pkcs8", "-inform", "DER", "-passin", "env:PASSWORD"], &key, &password)
            .map_err(|error| format!("cannot decrypt the private key: {error}; check ssl.key.password"))
    });
    let key = pem_blocks(decrypted.transpose()?.as_ref().unwrap_or(&pem), "PRIVATE KEY")
        .find_map(|key| key.try_into().ok());
    Ok(Some((
        certificates(&pem),
        key.ok_or("found no private key in ssl.keystore.location or ssl.keystore.key")?,
    )))
}

struct Store {
    /// The common prefix of its settings.
    prefix: &'static str,
    path: String,
    password: String,
    bytes: Vec<u8>,
}

impl Store {
    fn open(properties: &mut Properties, prefix: &'static str) -> Result<Option<Self>, String> {
        // The content decides the format, because Java also opens a PKCS12 file whose type is set to JKS.
        properties.take_choice(&format!("{prefix}.type"), &["JKS", "PKCS12", "PEM"])?;
        let Some(path) = properties.take(&format!("{prefix}.location")) else { return Ok(None) };
        if path.contains("-----BEGIN") || path.contains("password=") {
            return Err(format!("{prefix}.location must be the path of a file"));
        }
        let bytes = read_file(Path::new(&path)).map_err(|error| format!("{prefix}.location: {error}"))?;
        let password = properties.take(&format!("{prefix}.password")).unwrap_or_default();
        Ok(Some(Self { prefix, path, password, bytes }))
    }

    /// Returns the content of a PEM or PKCS12 file as PEM.
    fn pem(&self) -> Result<String, String> {
        let args = ["pkcs12", "-nodes", "-passin", "env:PASSWORD", "-legacy"];
        let openssl = |args| convert("openssl", args, &self.bytes, &self.password);
        String::from_utf8(self.bytes.clone())
            .or_else(|_| openssl(&args[..4]))
            // Java 8 encrypts with RC2, which OpenSSL 3 disables by default.
            .or_else(|error| openssl(&args).map_err(|_| self.unreadable(&error)))
    }

    fn list_with_keytool(&self) -> Result<String, String> {
        let mut args = vec!["-list", "-rfc", "-keystore", &self.path];
        if !self.password.is_empty() {
            args.extend(["-storepass:env", "PASSWORD"]);
        }
        convert("keytool", &args, b"", &self.password).map_err(|error| self.unreadable(&error))
    }

    fn unreadable(&self, error: &str) -> String {
        format!("cannot open {}: {error}; check {}.password, or use a PEM file", self.path, self.prefix)
    }
}

/// Runs a converter. Its output may hold a key, so errors do not quote it.
fn convert(program: &str, args: &[&str], input: &[u8], password: &str) -> Result<String, String> {
    let mut command = Command::new(program);
    command
        .args(args)
        .env("PASSWORD", password)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let output = command.spawn().and_then(|mut child| {
        let stdin = child.stdin.take();
        thread::scope(|scope| {
            scope.spawn(|| stdin.map(|mut stdin| stdin.write_all(input)));
            child.wait_with_output()
        })
    });
    match output {
        Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        Ok(_) => Err(format!("`{program}` rejects the password or the content")),
        Err(error) => Err(format!("this format needs `{program}` on the PATH ({error})")),
    }
}

fn certificates(pem: &str) -> Certificates {
    pem_blocks(pem, "CERTIFICATE").map(Into::into).collect()
}

/// Decodes the blocks whose label ends with `label`. Line breaks are optional, because a properties file removes them.
fn pem_blocks(pem: &str, label: &str) -> impl Iterator<Item = Vec<u8>> {
    pem.split("-----BEGIN ").skip(1).filter_map(move |block| {
        let (_, rest) = block.split_once("-----").filter(|(found, _)| found.ends_with(label))?;
        STANDARD.decode(rest.split_once("-----END")?.0.split_whitespace().collect::<String>()).ok()
    })
}
