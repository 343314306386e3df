//! Loads the truststore and keystore that the settings name. Java's settings take precedence over librdkafka's.

use std::path::Path;

use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::error::StoreError;
use super::store::{Store, StoredKey};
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
    let source = StoreSource::take_first(properties, &keys);
    let certificates = match &source {
        Some(StoreSource { key: "ssl.ca.location", value }) if Path::new(value).is_dir() => {
            system::in_directory(Path::new(value))
        }
        // In librdkafka, "probe" asks for the system's CAs.
        Some(StoreSource { key: "ssl.ca.location", value }) if value == "probe" => system::system_cas(),
        Some(source) => source.read(password.as_deref(), "ssl.truststore.password")?.certificates,
        None => system::system_cas(),
    };

    let is_java = source.as_ref().is_some_and(|source| source.key.starts_with("ssl.truststore."));
    let rules = if is_java { Rules::Java } else { Rules::OpenSsl };
    if !certificates.is_empty() {
        return Ok((certificates, rules));
    }

    match source {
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

    // The settings name either one whole store, or a key and its certificates separately. A whole store wins.
    let whole = StoreSource::take_first(properties, &["ssl.keystore.location"]);
    let key = StoreSource::take_first(properties, &["ssl.keystore.key", "ssl.key.location", "ssl.key.pem"]);
    let chain = StoreSource::take_first(
        properties,
        &["ssl.keystore.certificate.chain", "ssl.certificate.location", "ssl.certificate.pem"],
    );
    let sources: Vec<StoreSource> = match whole {
        Some(whole) => vec![whole],
        None => key.into_iter().chain(chain).collect(),
    };
    if sources.is_empty() {
        return Ok(None);
    }

    let mut store = Store::default();
    for source in &sources {
        store.append(source.read(password.as_deref(), "ssl.keystore.password")?);
    }
    let source = sources.iter().map(|source| source.key).collect::<Vec<_>>().join(" and ");

    let key_password = properties.take("ssl.key.password");
    let keys = open_keys(&store.keys, key_password.as_deref(), password.as_deref(), &source)?;
    Ok(Some(Keystore { source, certificates: store.certificates, keys }))
}

/// Returns the keys that can be opened. Fails only if there is none, and then with the error of the first key. `source`
/// names their settings, for that error.
fn open_keys(
    stored: &[StoredKey],
    key_password: Option<&str>,
    store_password: Option<&str>,
    source: &str,
) -> Result<Vec<PrivateKeyDer<'static>>, String> {
    let mut keys = Vec::new();
    let mut first_error = None;
    for key in stored {
        // Try the key's own password first, and then the store's.
        if let Some(key_password) = key_password
            && let Ok(opened) = key.open(key_password)
        {
            keys.push(opened);
            continue;
        }
        match key.open(store_password.unwrap_or_default()) {
            Ok(opened) => keys.push(opened),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    if !keys.is_empty() {
        return Ok(keys);
    }

    Err(match first_error {
        Some(StoreError::Password) => {
            format!("cannot decrypt the private key in {source}; check ssl.key.password")
        }
        Some(error) => format!("cannot read the private key in {source}: {error}"),
        None => format!("found no private key in {source}"),
    })
}

/// Takes a store's password. Its declared type is only validated, because the content decides the format.
fn store_password(properties: &mut Properties, prefix: &str) -> Result<Option<String>, String> {
    properties.take_choice(&format!("{prefix}.type"), &["JKS", "PKCS12", "PEM", "JCEKS"])?;
    Ok(properties.take(&format!("{prefix}.password")))
}

impl StoreSource {
    /// Removes all of `keys`, and returns the first that is set.
    fn take_first(properties: &mut Properties, keys: &[&'static str]) -> Option<Self> {
        let set: Vec<_> =
            keys.iter().filter_map(|&key| Some(Self { key, value: properties.take(key)? })).collect();
        set.into_iter().next()
    }

    /// Parses the text or the file. `password_key` is the name of the password's setting, for messages.
    fn read(&self, password: Option<&str>, password_key: &str) -> Result<Store, String> {
        let Self { key, value } = self;
        if !key.ends_with(".location") {
            return super::pem::parse(value).map_err(|_| {
                format!("{key} is not complete PEM text; in Java's syntax, end each line but the last with a backslash")
            });
        }

        // A stray backslash joins the next line to this value, and that line may have a secret. The messages below
        // quote the path, so refuse such a value first.
        let has_password_line = value.contains("password") && value.contains('=');
        if value.contains("-----BEGIN") || has_password_line {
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
