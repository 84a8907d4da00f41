//! The objects that decide which of several copies of a cluster may write.
//!
//! A cluster commits each claim in its metadata, and then creates the object with that number. Two
//! copies commit different tokens for the next number, and the store accepts only one of them.
//!
//! Each token ends with the beginning of its predecessor. If an operator has deleted the claims for
//! the benefit of one copy, the other one therefore cannot continue them with a higher number.

use bytes::Bytes;
use quipu_proto::internal::v1::BucketClaimed;
use quipu_remote::{Bucket, BucketError};
use uuid::Uuid;

use crate::{points::PointName, store::find};

const DIRECTORY: &str = "claims";
/// A listing that misses the last changes still shows one of the kept claims.
const KEPT_CLAIMS: u64 = 4;

/// The claims of one cluster.
#[derive(Clone, Copy, Debug)]
pub struct Claims<'a> {
    pub bucket: &'a dyn Bucket,
    pub cluster: Uuid,
}

/// The length of the random beginning of a token, which is a UUID as text.
const OWN_BYTES: usize = uuid::fmt::Hyphenated::LENGTH;

fn own_part(token: &[u8]) -> &[u8] {
    &token[..OWN_BYTES.min(token.len())]
}

/// Returns a new claim that follows another one.
pub fn next_claim(previous: &BucketClaimed) -> BucketClaimed {
    let own = Uuid::new_v4().to_string();
    BucketClaimed {
        number: previous.number + 1,
        token: [own.as_bytes(), own_part(&previous.token)].concat().into(),
    }
}

impl Claims<'_> {
    /// Returns whether the bucket has no rival of a claim and no later one. Stores the claim if
    /// the bucket lacks it.
    ///
    /// A check that `lists` also finds later claims whose predecessors are deleted.
    pub async fn is_newest(&self, claim: &BucketClaimed, lists: bool) -> Result<bool, BucketError> {
        let stored = match claim.number {
            0 => Some(claim.token.clone()),
            number => self.read(number).await?,
        };
        if stored.as_ref().is_some_and(|it| *it != claim.token)
            || self.read(claim.number + 1).await?.is_some()
        {
            return Ok(false);
        }
        if lists || stored.is_none() {
            let all = self.list().await?;
            if all
                .iter()
                .any(|it| it.0 == self.cluster && it.1 > claim.number)
            {
                return Ok(false);
            }
            if stored.is_none() && !self.continues(claim, &all).await? {
                return Ok(false);
            }
        }
        let own = path(self.cluster, claim.number);
        Ok(stored.is_some()
            || self.bucket.create(&own, claim.token.clone()).await?
            || self.bucket.get(&own, None).await? == claim.token)
    }

    /// Returns whether a claim follows the earlier ones in the bucket, if there are any.
    async fn continues(
        &self,
        claim: &BucketClaimed,
        listed: &[(Uuid, u64)],
    ) -> Result<bool, BucketError> {
        if let Some(previous) = self.read(claim.number - 1).await? {
            return Ok(claim.token.ends_with(own_part(&previous)));
        }
        // A listing can still show deleted claims.
        for &(cluster, number) in listed {
            if cluster == self.cluster
                && number < claim.number
                && self.read(number).await?.is_some()
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether the store refuses to create a stored claim a second time.
    pub async fn is_conditional(&self, claim: &BucketClaimed) -> Result<bool, BucketError> {
        let own = path(self.cluster, claim.number);
        Ok(!self.bucket.create(&own, claim.token.clone()).await?)
    }

    /// Deletes the old claims. An earlier owner can reclaim the bucket, so its claims stay until a
    /// listing of the `points` has none of it.
    pub async fn prune(
        &self,
        newest: &BucketClaimed,
        points: &[PointName],
    ) -> Result<(), BucketError> {
        for (cluster, number) in self.list().await? {
            let is_old = match cluster == self.cluster {
                true => number <= newest.number.saturating_sub(KEPT_CLAIMS),
                false => !points.is_empty() && points.iter().all(|it| it.cluster != cluster),
            };
            if is_old {
                self.bucket.delete(&path(cluster, number)).await?;
            }
        }
        Ok(())
    }

    async fn read(&self, number: u64) -> Result<Option<Bytes>, BucketError> {
        find(self.bucket, &path(self.cluster, number)).await
    }

    /// Returns the claims of all clusters, the oldest first.
    async fn list(&self) -> Result<Vec<(Uuid, u64)>, BucketError> {
        let names = self.bucket.list(DIRECTORY).await?.objects;
        let mut all: Vec<_> = names.iter().filter_map(|it| parse(it)).collect();
        all.sort_unstable();
        Ok(all)
    }
}

fn path(cluster: Uuid, number: u64) -> String {
    format!("{DIRECTORY}/{cluster}_{number}")
}

fn parse(name: &str) -> Option<(Uuid, u64)> {
    let (cluster, number) = name.split_once('_')?;
    Some((cluster.parse().ok()?, number.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Store;

    fn claim(number: u64, token: &'static str) -> BucketClaimed {
        let token = Bytes::from(token);
        BucketClaimed { number, token }
    }

    #[tokio::test]
    async fn a_copy_stays_superseded_after_its_claim_is_deleted() {
        let store = Store::in_memory();
        let (bucket, cluster) = (&store, Uuid::from_u128(1));
        let claims = Claims { bucket, cluster };
        for number in 1..=20 {
            let own = claim(number, "original");
            assert!(claims.is_newest(&own, true).await.unwrap());
            claims.prune(&own, &[]).await.unwrap();
            assert!(claims.is_conditional(&own).await.unwrap());
            for older in 1..number {
                let copy = claim(older, "original");
                assert!(!claims.is_newest(&copy, false).await.unwrap());
            }
            for copy in [claim(0, ""), claim(number, "copy")] {
                assert!(!claims.is_newest(&copy, true).await.unwrap());
            }
        }
        assert_eq!(claims.list().await.unwrap().len() as u64, KEPT_CLAIMS);
    }

    #[tokio::test]
    async fn a_cluster_that_was_given_up_does_not_continue_the_claims_of_its_successor() {
        let chain =
            |from: BucketClaimed| std::iter::successors(Some(from), |it| Some(next_claim(it)));
        let shared = next_claim(&BucketClaimed::default());
        let given_up = chain(shared.clone()).nth(10).unwrap();
        let store = Store::in_memory();
        let (bucket, cluster) = (&store, Uuid::from_u128(1));
        let claims = Claims { bucket, cluster };
        for own in chain(shared).take(20) {
            assert!(claims.is_newest(&own, true).await.unwrap());
            claims.prune(&own, &[]).await.unwrap();
            assert!(!claims.is_newest(&given_up, true).await.unwrap(), "{own:?}");
        }
    }

    #[tokio::test]
    async fn only_the_first_of_two_clusters_becomes_the_owner() {
        let store = Store::in_memory();
        for (cluster, expected) in [(1, true), (2, false), (1, true)] {
            let owns = crate::create_owner(&store, Uuid::from_u128(cluster)).await;
            assert_eq!(owns.unwrap(), expected);
        }
    }
}
