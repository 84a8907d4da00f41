//! The quotas of users and client ids in the metadata.

use std::{collections::BTreeMap, num::NonZeroU64};

use quipu_model::acl::Principal;
use quipu_proto::{
    internal::v1::{ClientQuotaChanged, metadata_record::Record},
    v1::{self, AlterQuotaRequest},
};

use crate::error::{BrokerError, Reason};

/// The maximum number of quotas that name a user or a client id.
pub(crate) const MAX_QUOTAS: usize = 4096;
/// The maximum length of a client id with its own quota, in bytes.
pub const MAX_CLIENT_ID_BYTES: usize = 255;

/// The kind of traffic that a quota limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// Bytes that clients produce.
    Produce,
    /// Bytes that clients fetch.
    Fetch,
    /// Microseconds of processor time that requests take.
    RequestTime,
}

/// The user of a quota.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuotaUser {
    /// `None` for the default, which applies to each user without its own quota.
    pub name: Option<String>,
    /// Whether each client id of the user has the rates for itself. Otherwise, all clients of the
    /// user share them, and the quota has no client id.
    pub per_client_id: bool,
}

impl From<v1::QuotaUser> for QuotaUser {
    fn from(user: v1::QuotaUser) -> Self {
        Self {
            name: user.name,
            per_client_id: user.per_client_id,
        }
    }
}

impl From<QuotaUser> for v1::QuotaUser {
    fn from(user: QuotaUser) -> Self {
        Self {
            name: user.name,
            per_client_id: user.per_client_id,
        }
    }
}

/// The rate limits of a user or a client id on each node. If a rate is `None`, the next quota in
/// the order of precedence applies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Quota {
    /// `None` if the quota applies to a client id, whichever users have it.
    pub user: Option<QuotaUser>,
    /// `None` for the default quota.
    pub client_id: Option<String>,
    pub produce_bytes_per_second: Option<u64>,
    pub fetch_bytes_per_second: Option<u64>,
    pub request_micros_per_second: Option<u64>,
}

impl Quota {
    /// Returns the message with the rates of bytes, if the quota has one.
    pub fn for_bytes(&self) -> Option<v1::Quota> {
        self.produce_bytes_per_second
            .or(self.fetch_bytes_per_second)?;
        Some(self.clone().into())
    }

    /// Returns the message with the rate of requests, if the quota has one.
    pub fn for_requests(&self) -> Option<v1::RequestQuota> {
        Some(v1::RequestQuota {
            micros_per_second: self.request_micros_per_second?,
            client_id: self.client_id.clone(),
            user: self.user.clone().map(Into::into),
        })
    }
}

impl From<Quota> for v1::Quota {
    fn from(quota: Quota) -> Self {
        Self {
            user: quota.user.map(Into::into),
            client_id: quota.client_id,
            produce_bytes_per_second: quota.produce_bytes_per_second,
            fetch_bytes_per_second: quota.fetch_bytes_per_second,
        }
    }
}

/// A change of a [`Quota`]. `None` keeps a rate, and 0 removes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuotaChange {
    /// `None` if the quota applies to a client id, whichever users have it.
    pub user: Option<QuotaUser>,
    /// At most 255 bytes. `None` for the default quota.
    pub client_id: Option<String>,
    pub produce_bytes_per_second: Option<u64>,
    pub fetch_bytes_per_second: Option<u64>,
}

/// Creates the message in which a node forwards the change to the controller.
impl From<QuotaChange> for AlterQuotaRequest {
    fn from(change: QuotaChange) -> Self {
        Self {
            user: change.user.map(Into::into),
            client_id: change.client_id,
            produce_bytes_per_second: change.produce_bytes_per_second,
            fetch_bytes_per_second: change.fetch_bytes_per_second,
        }
    }
}

/// Rates per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Rates {
    produce: Option<NonZeroU64>,
    fetch: Option<NonZeroU64>,
    request_time: Option<NonZeroU64>,
}

impl Rates {
    fn for_traffic(self, traffic: Traffic) -> Option<NonZeroU64> {
        match traffic {
            Traffic::Produce => self.produce,
            Traffic::Fetch => self.fetch,
            Traffic::RequestTime => self.request_time,
        }
    }

    fn into_quota(self, user: Option<&QuotaUser>, client_id: Option<&str>) -> Quota {
        Quota {
            user: user.cloned(),
            client_id: client_id.map(str::to_owned),
            produce_bytes_per_second: self.produce.map(NonZeroU64::get),
            fetch_bytes_per_second: self.fetch.map(NonZeroU64::get),
            request_micros_per_second: self.request_time.map(NonZeroU64::get),
        }
    }
}

/// The clients that share a rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SharedBy {
    User,
    UserAndClientId,
    ClientId,
}

/// The rate limit of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    pub per_second: NonZeroU64,
    pub shared_by: SharedBy,
    /// Whether the rate applies separately to any client id that a client chooses.
    pub for_any_client_id: bool,
}

/// A value for each name, and a default, whose name is `None`.
#[derive(Clone, Debug, Default, PartialEq)]
struct ByName<T> {
    default: T,
    named: BTreeMap<Box<str>, T>,
}

impl<T: Default + PartialEq> ByName<T> {
    fn get(&self, name: Option<&str>) -> Option<&T> {
        name.map_or(Some(&self.default), |name| self.named.get(name))
    }

    fn iter(&self) -> impl Iterator<Item = (Option<&str>, &T)> {
        let named = self
            .named
            .iter()
            .map(|(name, value)| (Some(&**name), value));
        [(None, &self.default)].into_iter().chain(named)
    }

    /// Changes a value, and removes it if it becomes empty.
    fn update(&mut self, name: Option<&str>, change: impl FnOnce(&mut T)) {
        let Some(name) = name else {
            return change(&mut self.default);
        };
        let value = self.named.entry(name.into()).or_default();
        change(value);
        if *value == T::default() {
            self.named.remove(name);
        }
    }
}

impl ByName<Rates> {
    fn rate(&self, client_id: &str, traffic: Traffic, shared_by: SharedBy) -> Option<Rate> {
        [Some(client_id), None].into_iter().find_map(|name| {
            Some(Rate {
                per_second: self.get(name)?.for_traffic(traffic)?,
                shared_by,
                for_any_client_id: name.is_none(),
            })
        })
    }
}

/// The quotas of one user, or of the default user.
#[derive(Clone, Debug, Default, PartialEq)]
struct UserRates {
    total: Rates,
    by_client: ByName<Rates>,
}

impl UserRates {
    fn rate(&self, client_id: &str, traffic: Traffic) -> Option<Rate> {
        let of_client = self
            .by_client
            .rate(client_id, traffic, SharedBy::UserAndClientId);
        of_client.or_else(|| {
            Some(Rate {
                per_second: self.total.for_traffic(traffic)?,
                shared_by: SharedBy::User,
                for_any_client_id: false,
            })
        })
    }
}

/// All quotas.
#[derive(Clone, Debug, Default)]
pub struct ClientQuotas {
    by_user: ByName<UserRates>,
    by_client: ByName<Rates>,
    /// The number of quotas that name a user or a client id.
    named: usize,
    /// The number of quotas with a rate of requests.
    for_requests: usize,
}

impl ClientQuotas {
    /// Returns the rate limit of a client. The order of precedence is Kafka's: the quotas of the
    /// user, of the default user, and of the client id alone.
    pub(crate) fn rate(&self, user: &str, client_id: &str, traffic: Traffic) -> Option<Rate> {
        [Some(user), None]
            .into_iter()
            .find_map(|name| self.by_user.get(name)?.rate(client_id, traffic))
            .or_else(|| self.by_client.rate(client_id, traffic, SharedBy::ClientId))
    }

    /// Returns all quotas, sorted by user and client id. Defaults come before names.
    pub fn list(&self) -> Vec<Quota> {
        let of_clients = self.by_client.iter();
        let mut quotas: Vec<_> = of_clients
            .map(|(id, rates)| rates.into_quota(None, id))
            .collect();
        for (name, UserRates { total, by_client }) in self.by_user.iter() {
            let user = |per_client_id| QuotaUser {
                name: name.map(str::to_owned),
                per_client_id,
            };
            quotas.push(total.into_quota(Some(&user(false)), None));
            quotas.extend(
                by_client
                    .iter()
                    .map(|(id, rates)| rates.into_quota(Some(&user(true)), id)),
            );
        }
        quotas.retain(|it| {
            it.produce_bytes_per_second
                .or(it.fetch_bytes_per_second)
                .or(it.request_micros_per_second)
                .is_some()
        });
        quotas
    }

    /// Returns the quota with exactly this user and client id.
    pub(crate) fn quota(&self, user: Option<&QuotaUser>, client_id: Option<&str>) -> Quota {
        self.rates(user, client_id).into_quota(user, client_id)
    }

    fn rates(&self, user: Option<&QuotaUser>, client_id: Option<&str>) -> Rates {
        let rates =
            match user {
                None => self.by_client.get(client_id),
                Some(user) => self.by_user.get(user.name.as_deref()).and_then(|rates| {
                    match user.per_client_id {
                        true => rates.by_client.get(client_id),
                        false => Some(&rates.total),
                    }
                }),
            };
        rates.copied().unwrap_or_default()
    }

    /// Returns the record for a change, or `None` if the change is already in effect.
    ///
    /// # Errors
    /// Returns an error if there are too many quotas, or if the user or the client id is invalid.
    pub fn decide(&self, alter: AlterQuotaRequest) -> Result<Option<Record>, BrokerError> {
        let refused = |message: String| BrokerError::new(Reason::InvalidRequest, message);
        let (user, client_id) = (alter.user.map(QuotaUser::from), alter.client_id.as_deref());
        check_owner(user.as_ref(), client_id).map_err(refused)?;
        let before = self.rates(user.as_ref(), client_id);
        let changed = |given: Option<u64>, before| given.map_or(before, NonZeroU64::new);
        let after = Rates {
            produce: changed(alter.produce_bytes_per_second, before.produce),
            fetch: changed(alter.fetch_bytes_per_second, before.fetch),
            ..before
        };
        if after == before {
            return Ok(None);
        }
        self.check_room(user.as_ref(), client_id)?;
        let [produce, fetch] = [after.produce, after.fetch].map(|rate| rate.map(NonZeroU64::get));
        Ok(Some(match user {
            Some(user) => Record::UserQuotaChanged(v1::Quota {
                user: Some(user.into()),
                client_id: alter.client_id,
                produce_bytes_per_second: produce,
                fetch_bytes_per_second: fetch,
            }),
            None => Record::ClientQuotaChanged(ClientQuotaChanged {
                client_id: alter.client_id,
                produce_bytes_per_second: produce.unwrap_or(0),
                fetch_bytes_per_second: fetch.unwrap_or(0),
            }),
        }))
    }

    /// Like [`Self::decide`], for the rate of requests.
    pub(crate) fn decide_requests(
        &self,
        quota: v1::RequestQuota,
    ) -> Result<Option<Record>, BrokerError> {
        let user = quota.user.clone().map(QuotaUser::from);
        let client_id = quota.client_id.as_deref();
        check_owner(user.as_ref(), client_id)
            .map_err(|it| BrokerError::new(Reason::InvalidRequest, it))?;
        if self.rates(user.as_ref(), client_id).request_time
            == NonZeroU64::new(quota.micros_per_second)
        {
            return Ok(None);
        }
        self.check_room(user.as_ref(), client_id)?;
        Ok(Some(Record::RequestQuotaChanged(quota)))
    }

    fn check_room(
        &self,
        user: Option<&QuotaUser>,
        client_id: Option<&str>,
    ) -> Result<(), BrokerError> {
        let is_new = is_named(user, client_id) && self.rates(user, client_id) == Rates::default();
        if is_new && self.named >= MAX_QUOTAS {
            return Err(too_many_quotas());
        }
        Ok(())
    }

    /// Returns whether no client has any quota.
    pub(crate) fn is_empty(&self) -> bool {
        self.named == 0
            && self.by_client.default == Rates::default()
            && self.by_user.default.total == Rates::default()
            && self.by_user.default.by_client.default == Rates::default()
    }

    /// Returns whether any client has a quota for requests.
    pub(crate) fn limits_requests(&self) -> bool {
        self.for_requests > 0
    }

    pub(crate) fn apply(&mut self, changed: ClientQuotaChanged) {
        self.set(v1::Quota {
            user: None,
            client_id: changed.client_id,
            produce_bytes_per_second: Some(changed.produce_bytes_per_second),
            fetch_bytes_per_second: Some(changed.fetch_bytes_per_second),
        });
    }

    /// Replaces the rates of bytes.
    pub(crate) fn set(&mut self, quota: v1::Quota) {
        let user = quota.user.clone().map(QuotaUser::from);
        let rates = Rates {
            produce: NonZeroU64::new(quota.produce_bytes_per_second()),
            fetch: NonZeroU64::new(quota.fetch_bytes_per_second()),
            ..self.rates(user.as_ref(), quota.client_id.as_deref())
        };
        self.put(user, quota.client_id.as_deref(), rates);
    }

    /// Replaces the rate of requests.
    pub(crate) fn set_requests(&mut self, quota: v1::RequestQuota) {
        let user = quota.user.map(QuotaUser::from);
        let mut rates = self.rates(user.as_ref(), quota.client_id.as_deref());
        self.for_requests -= usize::from(rates.request_time.is_some());
        rates.request_time = NonZeroU64::new(quota.micros_per_second);
        self.for_requests += usize::from(rates.request_time.is_some());
        self.put(user, quota.client_id.as_deref(), rates);
    }

    /// A quota without rates is removed.
    fn put(&mut self, user: Option<QuotaUser>, client_id: Option<&str>, rates: Rates) {
        if is_named(user.as_ref(), client_id) {
            self.named += usize::from(rates != Rates::default());
            self.named -= usize::from(self.rates(user.as_ref(), client_id) != Rates::default());
        }
        match user {
            None => self.by_client.update(client_id, |it| *it = rates),
            Some(user) => {
                self.by_user
                    .update(user.name.as_deref(), |known| match user.per_client_id {
                        true => known.by_client.update(client_id, |it| *it = rates),
                        false => known.total = rates,
                    })
            }
        }
    }
}

pub(crate) fn too_many_quotas() -> BrokerError {
    let message =
        format!("the limit of {MAX_QUOTAS} quotas is reached: remove some, or set a default");
    BrokerError::new(Reason::InvalidRequest, message)
}

fn is_named(user: Option<&QuotaUser>, client_id: Option<&str>) -> bool {
    client_id.is_some() || user.is_some_and(|user| user.name.is_some())
}

fn check_owner(user: Option<&QuotaUser>, client_id: Option<&str>) -> Result<(), String> {
    let length = client_id.map_or(0, str::len);
    if length > MAX_CLIENT_ID_BYTES {
        return Err(format!(
            "the client id has {length} bytes: use at most {MAX_CLIENT_ID_BYTES}"
        ));
    }
    if client_id.is_some() && user.is_some_and(|user| !user.per_client_id) {
        return Err("the quota has a user and a client id: set per_client_id".to_owned());
    }
    let name = user.and_then(|user| user.name.as_deref());
    name.map(Principal::user)
        .transpose()
        .map(drop)
        .map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests;
