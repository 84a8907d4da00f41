//! The one to whom the use of a shared resource counts.

use std::{
    fmt,
    net::{IpAddr, Ipv6Addr},
};

use crate::acl::Principal;

/// A client, as the budgets of a node know it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holder {
    /// An authenticated user, on all its addresses.
    User(Principal),
    /// The [network](client_network) of a client without a user.
    Address(IpAddr),
    /// The clients of the service `Records` whose calls a node has forwarded without their names.
    RecordsClients,
    /// The queues of a node, which decode a batch once for all their consumers.
    Queues,
    /// The readers of Redis streams. The leader of a stream does not know their names.
    Streams,
    /// The mirrors of a node.
    Mirrors,
}

impl Holder {
    /// Returns the user, or the address of a client without one.
    pub fn of(user: &Principal, address: IpAddr) -> Self {
        match user.is_anonymous() {
            true => Self::at(address),
            false => Self::User(user.clone()),
        }
    }

    /// Returns the holder of a client whose user is not known.
    pub fn at(address: IpAddr) -> Self {
        Self::Address(client_network(address))
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::User(user) => write!(f, "{user}"),
            Self::Address(address) => write!(f, "the address {address}"),
            Self::RecordsClients => f.write_str("the service Records"),
            Self::Queues => f.write_str("the queues"),
            Self::Streams => f.write_str("the streams"),
            Self::Mirrors => f.write_str("the mirrors"),
        }
    }
}

/// Returns the address that identifies a client. IPv6 addresses are grouped by /64 prefix, because
/// a host usually has the whole prefix.
pub fn client_network(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V6(address) => {
            let network = address.to_bits() & !u128::from(u64::MAX);
            Ipv6Addr::from_bits(network).into()
        }
        address @ IpAddr::V4(_) => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> Holder {
        Holder::of(&Principal::anonymous(), text.parse().unwrap())
    }

    #[test]
    fn a_user_is_one_holder_on_all_its_addresses() {
        let of = |host: u8| Holder::of(&Principal::admin(), [10, 0, 0, host].into());
        assert_eq!(of(1), of(2));
        assert_ne!(at("10.0.0.1"), at("10.0.0.2"));
    }

    #[test]
    fn the_addresses_of_one_host_are_one_holder() {
        assert_eq!(at("10.0.0.1"), at("::ffff:10.0.0.1"));
        assert_eq!(at("2001:db8::1"), at("2001:db8::ffff:2"));
        assert_ne!(at("2001:db8::1"), at("2001:db8:0:1::1"));
    }
}
