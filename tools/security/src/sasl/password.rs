//! Logins with a password: SASL PLAIN (RFC 4616) and SCRAM (RFC 5802). As in Kafka, names and passwords are sent
//! without SASLprep normalisation.

use std::ops::RangeInclusive;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use hmac::{EagerHash, Hmac, KeyInit, Mac};

use super::jaas;
use crate::properties::Properties;

/// The iteration counts that a broker may ask for. Kafka allows 4,096 to 16,384. Fewer would weaken the proof, and
/// billions would take hours.
const SCRAM_ITERATIONS: RangeInclusive<u32> = 4096..=1 << 18;

pub(super) struct Password {
    username: String,
    password: String,
    /// The advice for rejected credentials.
    pub(super) remedy: String,
}

/// One SCRAM exchange.
pub(super) struct Scram<'a> {
    credentials: &'a Password,
    pub(super) nonce: String,
}

/// The client's final message, and the answer that only a broker with the user's credentials can give.
pub(super) struct Proof {
    pub(super) message: String,
    expected_answer: String,
}

impl Password {
    pub(super) fn new(properties: &mut Properties) -> Result<Self, String> {
        properties.refuse(&[
            "sasl.client.callback.handler.class",
            "sasl.login.callback.handler.class",
            "sasl.login.class",
        ])?;

        // librdkafka has separate settings for the two. Java's setting takes precedence over them.
        let separate = ["sasl.username", "sasl.password"].map(|key| properties.take(key));
        let jaas_config = properties.take("sasl.jaas.config");
        let source =
            if jaas_config.is_some() { "sasl.jaas.config" } else { "sasl.username and sasl.password" };
        let [username, password] = match (jaas_config, separate) {
            (Some(config), _) => jaas_credentials(&config, properties)?,
            (None, [Some(username), Some(password)]) => [username, password],
            _ => {
                return Err("set sasl.jaas.config, or both sasl.username and sasl.password; a JAAS file in KAFKA_OPTS is not read".to_owned());
            }
        };

        let mut remedy = format!("check the username and password in {source}");
        let is_ascii = username.is_ascii() && password.is_ascii();
        if !is_ascii && !properties.is_librdkafka {
            remedy +=
                "; as in Java, the file is read as ISO-8859-1, so write other characters as \\u escapes";
        }
        Ok(Self { username, password, remedy })
    }

    pub(super) fn plain_message(&self) -> Vec<u8> {
        format!("\0{}\0{}", self.username, self.password).into_bytes()
    }
}

impl<'a> Scram<'a> {
    pub(super) fn new(credentials: &'a Password) -> Result<Self, String> {
        let mut random = [0; 24];
        getrandom::fill(&mut random).map_err(|error| format!("cannot get random bytes: {error}"))?;
        Ok(Self { credentials, nonce: URL_SAFE_NO_PAD.encode(random) })
    }

    pub(super) fn first_message(&self) -> Vec<u8> {
        // The header `n,,` says that there is no channel binding and no authorization id.
        format!("n,,{}", self.first_message_bare()).into_bytes()
    }

    /// Answers the broker's challenge.
    pub(super) fn prove<H: EagerHash>(&self, challenge: &[u8]) -> Result<Proof, String> {
        const MALFORMED: &str = "the broker's challenge is malformed";
        let challenge = str::from_utf8(challenge).map_err(|_| MALFORMED)?;
        let mut fields = challenge.split(',');
        let mut field = |name| fields.next().and_then(|field| field.strip_prefix(name)).ok_or(MALFORMED);
        let nonce = field("r=")?;
        let salt = STANDARD.decode(field("s=")?).map_err(|_| MALFORMED)?;
        let iterations: u32 = field("i=")?.parse().map_err(|_| MALFORMED)?;
        if !nonce.starts_with(&self.nonce) {
            return Err("the broker's challenge belongs to another exchange".to_owned());
        }
        if !SCRAM_ITERATIONS.contains(&iterations) {
            return Err(format!("the broker asks for {iterations} iterations, outside {SCRAM_ITERATIONS:?}"));
        }

        let mut salted_password = vec![0; <H as sha2::Digest>::output_size()];
        pbkdf2::pbkdf2_hmac::<H>(
            self.credentials.password.as_bytes(),
            &salt,
            iterations,
            &mut salted_password,
        );

        // "biws" is the first message's header in base64.
        let without_proof = format!("c=biws,r={nonce}");
        let transcript = format!("{},{challenge},{without_proof}", self.first_message_bare());
        let client_key = hmac::<H>(&salted_password, b"Client Key");
        let client_signature = hmac::<H>(&H::digest(&client_key), transcript.as_bytes());
        let proof: Vec<u8> = client_key.iter().zip(client_signature).map(|(a, b)| a ^ b).collect();
        let server_key = hmac::<H>(&salted_password, b"Server Key");
        let server_signature = hmac::<H>(&server_key, transcript.as_bytes());
        Ok(Proof {
            message: format!("{without_proof},p={}", STANDARD.encode(proof)),
            expected_answer: format!("v={}", STANDARD.encode(server_signature)),
        })
    }

    /// The first message without its header. RFC 5802 calls it `client-first-message-bare`.
    fn first_message_bare(&self) -> String {
        let name = self.credentials.username.replace('=', "=3D").replace(',', "=2C");
        format!("n={name},r={}", self.nonce)
    }
}

impl Proof {
    pub(super) fn verify_broker(&self, answer: &[u8]) -> Result<(), &'static str> {
        // Extensions may follow the signature. The signature is valid only once, so the comparison need not take
        // constant time.
        match answer.split(|byte| *byte == b',').next() == Some(self.expected_answer.as_bytes()) {
            true => Ok(()),
            false => Err("the broker did not prove that it knows the user; check the address"),
        }
    }
}

fn hmac<H: EagerHash>(key: &[u8], message: &[u8]) -> Vec<u8> {
    let mac = Hmac::<H>::new_from_slice(key).expect("HMAC takes keys of any length");
    mac.chain_update(message).finalize().into_bytes().to_vec()
}

/// Returns the username and the password in `sasl.jaas.config`, and records its other options as unused.
fn jaas_credentials(config: &str, file: &mut Properties) -> Result<[String; 2], String> {
    let invalid = |cause: &str| {
        format!(
            "sasl.jaas.config {cause}; write it like LoginModule required username=\"…\" password=\"…\"; and end a continued line with a backslash"
        )
    };
    let mut options = jaas::options(config).map_err(invalid)?;
    if options.remove("tokenauth").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        return Err("tokenauth in sasl.jaas.config is not supported; use a user's own credentials".to_owned());
    }
    let mut option = |name| {
        options
            .remove(name)
            .filter(|value| !value.is_empty())
            .ok_or_else(|| invalid(&format!("has no {name}")))
    };
    let credentials = [option("username")?, option("password")?];
    file.unused_jaas = options.into_keys().collect();
    Ok(credentials)
}

#[cfg(test)]
mod tests {
    use sha2::Sha256;

    use super::*;

    const CHALLENGE: &str =
        "r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096";

    fn user(name: &str) -> Password {
        Password { username: name.to_owned(), password: "pencil".to_owned(), remedy: String::new() }
    }

    fn scram(credentials: &Password) -> Scram<'_> {
        Scram { credentials, nonce: "rOprNGfwEbeRWgbNEkqO".to_owned() }
    }

    #[test]
    fn the_example_of_rfc_7677_gives_its_messages() {
        let user = user("user");
        assert_eq!(scram(&user).first_message(), b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO");
        let proof = scram(&user).prove::<Sha256>(CHALLENGE.as_bytes()).unwrap();
        assert_eq!(
            proof.message,
            "c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="
        );
        proof.verify_broker(b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=").unwrap();
        for forged in ["", "v=", "e=other-error", "v=7rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="] {
            assert!(proof.verify_broker(forged.as_bytes()).is_err(), "{forged}");
        }
    }

    #[test]
    fn bad_challenges_are_refused_with_their_cause() {
        let user = user("user");
        for (from, to, cause) in [
            ("r=rOpr", "r=xOpr", "another exchange"),
            ("i=4096", "i=1", "1 iterations"),
            ("i=4096", "i=-1", "malformed"),
            ("s=W", "s=!", "malformed"),
            ("r=", "m=required,r=", "malformed"),
        ] {
            let result = scram(&user).prove::<Sha256>(CHALLENGE.replace(from, to).as_bytes());
            assert!(result.err().unwrap().contains(cause), "{to}");
        }
    }

    #[test]
    fn separators_in_a_name_are_escaped_and_nonces_differ() {
        let user = user("a=b,c");
        assert_eq!(scram(&user).first_message(), b"n,,n=a=3Db=2Cc,r=rOprNGfwEbeRWgbNEkqO");
        assert_ne!(Scram::new(&user).unwrap().nonce, Scram::new(&user).unwrap().nonce);
    }
}
