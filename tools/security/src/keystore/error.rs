//! Why a keystore or truststore cannot be read. The caller adds the setting and the path.

#[derive(Debug, thiserror::Error)]
pub(super) enum StoreError {
    #[error("the password is wrong, or the content is damaged")]
    Password,
    #[error("{0} is not supported; export it again with the defaults of a current keytool or openssl")]
    Unsupported(String),
    #[error("it is damaged, or is not in JKS, PKCS12 or PEM format")]
    Malformed,
}

impl From<der::Error> for StoreError {
    fn from(_: der::Error) -> Self {
        Self::Malformed
    }
}
