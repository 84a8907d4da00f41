//! The quotas for new connections in the metadata.

use std::{collections::BTreeMap, net::IpAddr, num::NonZeroU64};

use quipu_proto::{internal::v1::metadata_record::Record, v1::ConnectionQuota};

use crate::{
    error::{BrokerError, Reason},
    quotas::{MAX_QUOTAS, too_many_quotas},
};

/// The connections per second of each address. The address of the default is `None`.
#[derive(Clone, Debug, Default)]
pub struct ConnectionQuotas(BTreeMap<Option<IpAddr>, NonZeroU64>);

impl ConnectionQuotas {
    pub fn rate(&self, address: IpAddr) -> Option<NonZeroU64> {
        let own = self.0.get(&Some(address.to_canonical()));
        own.or(self.0.get(&None)).copied()
    }

    /// Returns all quotas, the default first.
    pub fn list(&self) -> Vec<ConnectionQuota> {
        let quotas = self.0.iter().map(|(address, rate)| ConnectionQuota {
            address: address.map(|it| it.to_string()),
            connections_per_second: rate.get(),
        });
        quotas.collect()
    }

    /// Returns the record for a change, or `None` if the change is already in effect.
    pub(crate) fn decide(&self, quota: ConnectionQuota) -> Result<Option<Record>, BrokerError> {
        let before = self.0.get(&address(&quota)?).copied();
        if before == NonZeroU64::new(quota.connections_per_second) {
            return Ok(None);
        }
        if before.is_none() && quota.address.is_some() && self.0.len() >= MAX_QUOTAS {
            return Err(too_many_quotas());
        }
        Ok(Some(Record::ConnectionQuotaChanged(quota)))
    }

    pub(crate) fn apply(&mut self, quota: &ConnectionQuota) -> Result<(), BrokerError> {
        match NonZeroU64::new(quota.connections_per_second) {
            Some(rate) => self.0.insert(address(quota)?, rate),
            None => self.0.remove(&address(quota)?),
        };
        Ok(())
    }
}

fn address(quota: &ConnectionQuota) -> Result<Option<IpAddr>, BrokerError> {
    let parse = |text: &str| {
        let address = text.parse().map(|it: IpAddr| it.to_canonical());
        address.map_err(|_| {
            let text: String = text.chars().take(64).collect();
            let message = format!("{text:?} is not an IP address: use one such as 192.0.2.7");
            BrokerError::new(Reason::InvalidRequest, message)
        })
    };
    quota.address.as_deref().map(parse).transpose()
}
