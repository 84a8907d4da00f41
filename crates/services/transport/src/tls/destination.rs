//! The addresses to which a node sends no HTTP request.
//!
//! Users choose the URLs of webhooks. The metadata service of a cloud trusts whatever comes from
//! its machine, so such a URL must not reach it. Loopback and private addresses have ordinary uses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The metadata services that are not link-local.
const METADATA_SERVICES: [IpAddr; 9] = [
    // Alibaba Cloud
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    // Azure
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    // Oracle Cloud
    IpAddr::V4(Ipv4Addr::new(192, 0, 0, 192)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe)),
    // AWS, for machines and for pods
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x23)),
    // Google Cloud
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
    // Akamai
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xa9fe, 0xa9fe, 0, 0, 0, 0, 1)),
    // Scaleway
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0x42, 0, 0, 0, 0, 0, 0x42)),
];

/// A host that a node does not call. The error does not name it, because dead letters quote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the URL leads to a link-local, unspecified or multicast address, or to the metadata service of a cloud: use a loopback, private or public address"
)]
pub struct RefusedDestination;

pub(super) fn is_refused(address: IpAddr) -> bool {
    let is_special = match address {
        IpAddr::V4(it) => {
            it.is_link_local() || it.octets()[0] == 0 || it.is_multicast() || it.is_broadcast()
        }
        IpAddr::V6(it) => {
            it.is_unicast_link_local()
                || it.is_unspecified()
                || it.is_multicast()
                || embedded(it).is_some_and(|it| is_refused(it.into()))
        }
    };
    is_special || METADATA_SERVICES.contains(&address)
}

/// Returns the IPv4 address of a mapped or compatible address, or of one for NAT64.
fn embedded(address: Ipv6Addr) -> Option<Ipv4Addr> {
    match address.segments() {
        _ if address.is_loopback() => None,
        [0x64, 0xff9b, 0, 0, 0, 0, ..] => Some(Ipv4Addr::from_bits(address.to_bits() as u32)),
        _ => address.to_ipv4(),
    }
}

/// Returns the addresses of a name that a node may call. A host of the local network often has a
/// link-local address beside its others.
pub(super) fn allowed(
    found: impl Iterator<Item = SocketAddr>,
) -> Result<Vec<SocketAddr>, RefusedDestination> {
    let (refused, allowed): (Vec<_>, Vec<_>) = found.partition(|it| is_refused(it.ip()));
    match allowed.is_empty() && !refused.is_empty() {
        true => Err(RefusedDestination),
        false => Ok(allowed),
    }
}

/// These tests must never open a connection.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::HttpUrl;

    fn is_allowed(host: &str) -> bool {
        let url: HttpUrl = format!("http://{host}:8/hook").parse().unwrap();
        url.check_destination().is_ok()
    }

    #[test]
    fn literal_is_refused_in_each_notation() {
        let hosts = "169.254.169.254 169.254.0.1 0.0.0.0 0.1.2.3 \
            224.0.0.1 255.255.255.255 100.100.100.200 168.63.129.16 [::] [fe80::1] [febf::1] \
            [ff02::1] [fd00:ec2::254] [FD20:CE:0::254] [::ffff:169.254.169.254] [::ffff:0.0.0.0] \
            [::ffff:100.100.100.200] [::a9fe:a9fe] [64:ff9b::a9fe:a9fe]";
        for host in hosts.split(' ') {
            assert!(!is_allowed(host), "{host}");
        }
        for host in ["0xa9fea9fe", "169.254.169.0xfe", "2852039166", "169.254.1"] {
            assert!(
                format!("http://{host}/").parse::<HttpUrl>().is_err(),
                "{host}"
            );
        }
    }

    #[test]
    fn loopback_private_and_public_literals_are_allowed() {
        let hosts = "127.0.0.1 10.0.0.1 192.168.1.1 100.64.0.1 192.0.2.1 [::1] [fd00::1] \
            [::ffff:127.0.0.1] [64:ff9b::c000:201] [2001:db8::a9fe:a9fe] a.example";
        for host in hosts.split(' ') {
            assert!(is_allowed(host), "{host}");
        }
    }

    #[test]
    fn name_keeps_only_its_allowed_addresses() {
        let [private, first, second] = ["10.0.0.1:0", "169.254.169.254:0", "[fe80::1%2]:0"]
            .map(|it| it.parse::<SocketAddr>().unwrap());
        let mixed = allowed([first, private, second].into_iter());
        assert_eq!(mixed, Ok(vec![private]));
        assert_eq!(
            allowed([first, second].into_iter()),
            Err(RefusedDestination)
        );
    }
}
