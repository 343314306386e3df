//! Loads the truststore and keystore that the settings name. Java's settings take precedence over librdkafka's.

use std::path::Path;

use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::error::StoreError;
use super::store::Store;
use super::system;
use crate::properties::{Properties, read_file};

/// The client's keys and certificates, in no particular order.
pub(crate) struct Keystore {
    /// The names of the settings that they came from, for messages.
    pub(crate) source: String,
    pub(crate) certificates: Vec<CertificateDer<'static>>,
    pub(crate) keys: Vec<PrivateKeyDer<'static>>,
}

/// The rules by which a server's certificate is checked. They are those of the client that the settings were written
/// for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rules {
    /// For the CAs in a Java truststore.
    Java,
    /// For the CAs in librdkafka's settings, and the system's.
    OpenSsl,
}

/// A setting whose value is a path if its name ends in `.location`, and otherwise PEM text.
struct StoreSource {
    key: &'static str,
    value: String,
}

/// Returns the configured CA certificates, or else the system's.
pub(crate) fn truststore(
    properties: &mut Properties,
) -> Result<(Vec<CertificateDer<'static>>, Rules), String> {
    let password = store_password(properties, "ssl.truststore")?;
    let keys = ["ssl.truststore.location", "ssl.truststore.certificates", "ssl.ca.location", "ssl.ca.pem"];
    let source = StoreSource::first(properties, &keys);
    let certificates = match &source {
        Some(StoreSource { key: "ssl.ca.location", value }) if Path::new(value).is_dir() => {
            system::in_directory(Path::new(value))
        }
        // In librdkafka, "probe" asks for the system's CAs.
        Some(source) if (source.key, &*source.value) != ("ssl.ca.location", "probe") => {
            source.read(password.as_deref(), "ssl.truststore.password")?.certificates
        }
        _ => system::system_cas(),
    };

    let is_java = source.as_ref().is_some_and(|source| source.key.starts_with("ssl.truststore."));
    let rules = if is_java { Rules::Java } else { Rules::OpenSsl };
    match source {
        _ if !certificates.is_empty() => Ok((certificates, rules)),
        Some(StoreSource { key, value }) if Path::new(&value).is_dir() => {
            Err(format!("found no CA certificate in {key}; run openssl rehash on that directory"))
        }
        Some(source) => Err(format!("found no CA certificate in {}", source.key)),
        None => Err("found no CA certificate on this system; set ssl.truststore.location".to_owned()),
    }
}

/// Returns the client's keystore, if one is configured.
pub(crate) fn keystore(properties: &mut Properties) -> Result<Option<Keystore>, String> {
    let password = store_password(properties, "ssl.keystore")?;

    // The settings name either one store, or a key and its certificates separately.
    let whole = StoreSource::first(properties, &["ssl.keystore.location"]);
    let parts = [
        ["ssl.keystore.key", "ssl.key.location", "ssl.key.pem"],
        ["ssl.keystore.certificate.chain", "ssl.certificate.location", "ssl.certificate.pem"],
    ]
    .map(|keys| StoreSource::first(properties, &keys));
    let sources = whole.map_or_else(|| parts.into_iter().flatten().collect(), |whole| vec![whole]);
    if sources.is_empty() {
        return Ok(None);
    }

    let mut store = Store::default();
    for source in &sources {
        store.append(source.read(password.as_deref(), "ssl.keystore.password")?);
    }
    let source = sources.iter().map(|source| source.key).collect::<Vec<_>>().join(" and ");

    let key_password = properties.take("ssl.key.password");
    let opened = store.keys.iter().map(|key| {
        // Try the key's own password first, and then the store's.
        if let Some(key_password) = &key_password
            && let Ok(opened) = key.open(key_password)
        {
            return Ok(opened);
        }
        key.open(password.as_deref().unwrap_or_default())
    });

    // One key that opens is enough. An error is reported only if none does.
    let (keys, errors): (Vec<_>, Vec<_>) = opened.partition(Result::is_ok);
    match errors.into_iter().find_map(Result::err) {
        _ if !keys.is_empty() => Ok(Some(Keystore {
            source,
            certificates: store.certificates,
            keys: keys.into_iter().flatten().collect(),
        })),
        Some(StoreError::Password) => {
            Err(format!("cannot decrypt the private key in {source}; check ssl.key.password"))
        }
        Some(error) => Err(format!("cannot read the private key in {source}: {error}")),
        None => Err(format!("found no private key in {source}")),
    }
}

/// Takes a store's password. Its declared type is only validated, because the content decides the format.
fn store_password(properties: &mut Properties, prefix: &str) -> Result<Option<String>, String> {
    properties.take_choice(&format!("{prefix}.type"), &["JKS", "PKCS12", "PEM", "JCEKS"])?;
    Ok(properties.take(&format!("{prefix}.password")))
}

impl StoreSource {
    /// Removes all of `keys`, and returns the first that is set.
    fn first(properties: &mut Properties, keys: &[&'static str]) -> Option<Self> {
        let set: Vec<_> =
            keys.iter().filter_map(|&key| Some(Self { key, value: properties.take(key)? })).collect();
        set.into_iter().next()
    }

    fn read(&self, password: Option<&str>, password_key: &str) -> Result<Store, String> {
        let Self { key, value } = self;
        if !key.ends_with(".location") {
            return super::pem::parse(value).map_err(|_| {
                format!("{key} is not complete PEM text; in Java's syntax, end each line but the last with a backslash")
            });
        }

        // A stray backslash joins the next line to this value, and that line may have a secret. The messages below
        // quote the path, so refuse such a value first.
        if value.contains("-----BEGIN") || value.contains("password") && value.contains('=') {
            return Err(format!("{key} must be the path of a file"));
        }
        let bytes = read_file(Path::new(value)).map_err(|error| format!("{key}: {error}"))?;
        Store::parse(&bytes, password).map_err(|error| match error {
            StoreError::Password if password.is_none() => {
                format!("{key}: {value} is encrypted; set {password_key}")
            }
            StoreError::Password => format!("{key}: cannot open {value}: {error}; check {password_key}"),
            _ => format!("{key}: cannot open {value}: {error}"),
        })
    }
}
