//! Finds the HTTP proxy that curl would take from the environment. librdkafka calls its token endpoint with curl, so
//! its users may rely on these variables.
//!
//! With a librdkafka file, the request goes through the proxy in `https_proxy`, `http_proxy` or `all_proxy`, unless
//! `no_proxy` lists the host, its domain or its network. All but `http_proxy` may be in upper case. Only `http://`
//! proxies work, optionally with a user and password. With a Java file, no proxy is used.

use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::percent_decode_str;
use ureq_proto::http::Uri;

const DEFAULT_PORT: u16 = 1080;

pub(super) struct Proxy {
    /// The name of the environment variable. Messages show the name, because the value may hold a password.
    pub(super) variable: &'static str,
    pub(super) host: String,
    pub(super) port: u16,
    /// The value of the header `Proxy-Authorization`.
    pub(super) authorization: Option<String>,
}

impl Proxy {
    /// Returns the proxy for a host, if there is one. `read` returns the value of an environment variable.
    pub(super) fn for_host(
        host: &str,
        is_https: bool,
        read: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Option<Self>, String> {
        // Returns the name and the value of the first of these variables that is set and not empty.
        let first = |names: &[&'static str]| {
            names.iter().find_map(|name| Some((*name, read(name).filter(|value| !value.is_empty())?)))
        };
        if first(&["no_proxy", "NO_PROXY"]).is_some_and(|(_, list)| is_exempt(host, &list)) {
            return Ok(None);
        }

        // HTTP_PROXY is not read, because a request's header can set it in a CGI program.
        let specific = if is_https { first(&["https_proxy", "HTTPS_PROXY"]) } else { first(&["http_proxy"]) };
        let Some((variable, url)) = specific.or_else(|| first(&["all_proxy", "ALL_PROXY"])) else {
            return Ok(None);
        };
        Self::parse(variable, &url).map(Some).ok_or_else(|| {
            format!(
                "{variable} must be like http://proxy.example.com:3128; with another kind of proxy, add the endpoint to \
                 no_proxy, or pass --token-command"
            )
        })
    }

    fn parse(variable: &'static str, url: &str) -> Option<Self> {
        let url = if url.contains("://") { url.to_owned() } else { format!("http://{url}") };
        let url: Uri = url.parse().ok()?;
        let authority = url.authority().filter(|_| url.scheme_str() == Some("http"))?;
        let (user, address) = authority.as_str().rsplit_once('@').unwrap_or(("", authority.as_str()));
        let port = if address == authority.host() { DEFAULT_PORT } else { authority.port_u16()? };
        let authorization = (!user.is_empty()).then(|| {
            let pair = if user.contains(':') { user.to_owned() } else { format!("{user}:") };
            format!("Basic {}", STANDARD.encode(percent_decode_str(&pair).collect::<Vec<_>>()))
        });
        Some(Self {
            variable,
            host: authority.host().trim_matches(['[', ']']).to_owned(),
            port,
            authorization,
        })
    }
}

/// Whether `no_proxy` covers a host. Its `list` is `*`, or has domains, addresses and networks.
fn is_exempt(host: &str, list: &str) -> bool {
    // With a dot before both names, only whole labels match: `corp.test` covers `a.corp.test`, but not `acorp.test`.
    let dotted = |name: &str| format!(".{}", name.trim_matches('.').to_ascii_lowercase());
    let covers = |entry: &str| match host.parse() {
        Ok(address) => is_in_network(address, entry),
        Err(_) => dotted(host).ends_with(&dotted(entry)),
    };
    list == "*" || list.split([',', ' ', '\t']).any(covers)
}

/// `network` is an address, with or without a prefix length. A malformed network contains no address.
fn is_in_network(address: IpAddr, network: &str) -> bool {
    let all_bits = if address.is_ipv4() { "32" } else { "128" };
    let (base, prefix_bits) = network.split_once('/').unwrap_or((network, all_bits));
    let common_bits = match (address, base.parse()) {
        (IpAddr::V4(a), Ok(IpAddr::V4(b))) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        (IpAddr::V6(a), Ok(IpAddr::V6(b))) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        _ => return false,
    };
    prefix_bits.parse::<u32>().is_ok_and(|prefix_bits| common_bits >= prefix_bits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_matches_whole_labels_and_networks() {
        let list = ".corp.test, Other.test,,10.0.0.0/8,::1";
        for host in ["corp.test", "a.corp.test.", "a.other.test", "10.1.2.3", "::1"] {
            assert!(is_exempt(host, list), "{host}");
        }
        for host in ["acorp.test", "test", "11.0.0.0", "::2"] {
            assert!(!is_exempt(host, list) && is_exempt(host, "*"), "{host}");
        }
    }

    #[test]
    fn a_proxy_needs_no_scheme_or_port() {
        let address = |url| Proxy::parse("", url).map(|proxy| format!("{} {}", proxy.host, proxy.port));
        assert_eq!(address("proxy.test").as_deref(), Some("proxy.test 1080"));
        assert_eq!(address("http://a:b@[::1]:3128/").as_deref(), Some("::1 3128"));
        assert_eq!(address("proxy.test:65536"), None);
    }
}
