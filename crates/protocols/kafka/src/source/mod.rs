//! The client with which a mirror reads a cluster that speaks Kafka's protocol.

mod accounts;
mod acls;
mod brokers;
mod codec;
mod connection;
mod dialer;
mod errors;
mod fetcher;
mod groups;
mod login;
mod msk;
mod oauth;
#[cfg(test)]
mod tests;
mod topics;

use std::sync::Arc;

use quipu_broker::mirror::{
    Answer, Bound, BrokerId, Catalog, Each, Fetcher, GroupOffset, MirrorAccess, MirrorSource,
    QuotaEntity, Setting, Source, SourceError, SourceGroup, SourceOpener, SourcePartition,
};
use quipu_model::{Offset, acl::Acl};

pub use self::codec::try_decode_response;
use self::{brokers::Brokers, fetcher::KafkaFetcher, groups::Groups, topics::Topics};

/// Opens the sources of mirrors.
#[derive(Clone, Copy, Debug)]
pub struct KafkaSources;

impl SourceOpener for KafkaSources {
    fn open(
        &self,
        source: &MirrorSource,
        access: &MirrorAccess,
        rack: &str,
    ) -> Result<Arc<dyn Source>, SourceError> {
        let brokers = Arc::new(Brokers::new(source, access)?);
        Ok(Arc::new(KafkaSource {
            topics: Topics::new(Arc::clone(&brokers)),
            groups: Groups::new(Arc::clone(&brokers)),
            brokers,
            rack: rack.to_owned(),
        }))
    }
}

#[derive(Debug)]
struct KafkaSource {
    brokers: Arc<Brokers>,
    topics: Topics,
    groups: Groups,
    rack: String,
}

impl Source for KafkaSource {
    fn catalog(&self) -> Answer<'_, Catalog> {
        Box::pin(self.topics.catalog())
    }

    fn settings<'a>(&'a self, topics: &'a [Arc<str>]) -> Answer<'a, Each<Vec<Setting>>> {
        Box::pin(self.topics.settings(topics))
    }

    fn sizes<'a>(&'a self, partitions: &'a [SourcePartition]) -> Answer<'a, Vec<Option<u64>>> {
        Box::pin(async move { Ok(self.topics.sizes(partitions).await) })
    }

    fn offsets<'a>(
        &'a self,
        partitions: &'a [SourcePartition],
        bound: Bound,
    ) -> Answer<'a, Each<Offset>> {
        Box::pin(async move { Ok(self.topics.offsets(partitions, bound).await) })
    }

    fn fetcher(&self, broker: BrokerId) -> Box<dyn Fetcher> {
        Box::new(KafkaFetcher::new(
            Arc::clone(&self.brokers),
            broker,
            &self.rack,
        ))
    }

    fn groups(&self) -> Answer<'_, Vec<SourceGroup>> {
        Box::pin(async move {
            // No broker lists the groups of a partition without a leader.
            self.topics.check_leaders("__consumer_offsets")?;
            self.groups.list().await
        })
    }

    fn group_offsets<'a>(
        &'a self,
        groups: &'a [SourceGroup],
        stable: bool,
    ) -> Answer<'a, Each<Vec<GroupOffset>>> {
        Box::pin(async move { Ok(self.groups.offsets(groups, stable).await) })
    }

    fn acls(&self) -> Answer<'_, Each<Acl>> {
        Box::pin(acls::list(&self.brokers))
    }

    fn have_members<'a>(&'a self, groups: &'a [SourceGroup]) -> Answer<'a, Each<bool>> {
        Box::pin(async move { Ok(self.groups.have_members(groups).await) })
    }

    fn users(&self) -> Answer<'_, Vec<String>> {
        Box::pin(accounts::users(&self.brokers))
    }

    fn quotas(&self) -> Answer<'_, Vec<QuotaEntity>> {
        Box::pin(accounts::quotas(&self.brokers))
    }
}
