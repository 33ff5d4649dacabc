//! Guesses from the host name whether clients can reach a bucket's signed URLs. It warns at the start if the bucket's
//! host looks less widely reachable than the relay's, such as a container's name or a private address behind a public
//! relay. Nothing is resolved or contacted.

use crate::config::{Config, Key};
use std::net::IpAddr;

/// From where a host can be reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reach {
    /// A name like `minio`, which only other containers resolve.
    Containers,
    Machine,
    Network,
    Internet,
}

fn reach(host: &str) -> Reach {
    let host = host.trim_matches(['[', ']', '.']).to_ascii_lowercase();
    let ends_in = |domains: &[&str]| domains.iter().any(|domain| host.ends_with(domain));
    match host.parse().map(|address: IpAddr| address.to_canonical()) {
        Ok(address) if address.is_loopback() || address.is_unspecified() => Reach::Machine,
        Ok(IpAddr::V4(address)) if address.is_private() || address.is_link_local() => Reach::Network,
        Ok(IpAddr::V6(address)) if address.is_unique_local() || address.is_unicast_link_local() => {
            Reach::Network
        }
        Ok(_) => Reach::Internet,
        Err(_) if host == "localhost" || ends_in(&[".localhost"]) => Reach::Machine,
        Err(_) if !host.contains('.') || ends_in(&[".svc", ".cluster.local", ".docker.internal"]) => {
            Reach::Containers
        }
        Err(_) if ends_in(&[".local", ".internal", ".lan", ".home.arpa"]) => Reach::Network,
        Err(_) => Reach::Internet,
    }
}

/// Whether a client that reaches the relay at `relay` may be unable to reach `bucket`.
fn is_out_of_reach(bucket: &str, relay: &str) -> bool {
    !bucket.eq_ignore_ascii_case(relay) && reach(bucket) < reach(relay).max(Reach::Machine)
}

/// A warning if clients probably cannot use the signed URLs. `host` is the host in those URLs, or `None` for a folder.
/// The only warning for a folder is that `DROVER_S3_PUBLIC_ENDPOINT`, if set, has no effect.
pub(super) fn warning(config: &Config, host: Option<&str>) -> Option<String> {
    let is_set = config.text(Key::S3PublicEndpoint).is_some();
    let Some(host) = host else {
        return is_set.then(|| {
            "DROVER_S3_PUBLIC_ENDPOINT has no effect: WEALD_RELAY_STORAGE_URL is not a bucket".into()
        });
    };

    let public_url = config
        .text(Key::PublicUrl)
        .and_then(|url| url.parse::<hyper::Uri>().ok());
    let relay = public_url
        .as_ref()
        .and_then(hyper::Uri::host)
        .unwrap_or(config.hostname());

    let setting = if is_set {
        "DROVER_S3_PUBLIC_ENDPOINT"
    } else {
        "AWS_ENDPOINT_URL_S3"
    };
    is_out_of_reach(host, relay).then(|| {
        format!(
            "object URLs lead to {host} ({setting}), which clients of {relay} probably cannot reach: set \
             DROVER_S3_PUBLIC_ENDPOINT to the bucket's public address (DROVER_PUBLIC_URL does not apply to a bucket)"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_must_be_as_public_as_the_relay() {
        for (bucket, relay, is_out) in [
            ("127.0.0.1", "relay.example", true),
            ("[::1]", "192.168.1.5", true),
            ("10.0.0.7", "relay.example", true),
            ("minio", "localhost", true),
            ("s3.storage.svc.cluster.local", "relay.lan", true),
            ("127.0.0.1", "localhost", false),
            ("nas", "nas", false),
            ("192.168.1.6", "relay.lan", false),
            ("s3.eu-west-1.amazonaws.com", "relay.example", false),
        ] {
            assert_eq!(is_out_of_reach(bucket, relay), is_out, "{bucket} from {relay}");
        }
    }
}
