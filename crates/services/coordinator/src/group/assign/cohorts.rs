//! Groups the candidates by their topics, so that no assignor compares each member with each topic.

use std::collections::{BTreeMap, HashMap};

use quipu_model::TopicId;

use super::Candidate;
use crate::topics::{TopicView, TopicsView};

/// A topic that has subscribers.
pub(super) struct WantedTopic<'a> {
    pub(super) view: &'a TopicView,
    /// The indexes of the cohorts that subscribe to it.
    pub(super) cohorts: Vec<usize>,
    pub(super) subscribers: usize,
}

/// A cohort is all candidates that have the same topics.
pub(super) struct Cohorts<'a> {
    /// The indexes of the candidates in each cohort.
    pub(super) members: Vec<Vec<usize>>,
    /// The index of each candidate's cohort.
    pub(super) of_candidate: Vec<usize>,
    /// In the order of their ids.
    pub(super) topics: Vec<WantedTopic<'a>>,
}

impl<'a> Cohorts<'a> {
    pub(super) fn new(candidates: &[Candidate<'_>], topics: &'a TopicsView) -> Self {
        let (mut members, mut of_candidate) = (Vec::<Vec<usize>>::new(), Vec::new());
        let mut wanted = BTreeMap::<TopicId, Vec<usize>>::new();
        // Equal subscriptions share their set, so its address saves nearly all comparisons.
        let (mut by_address, mut by_topics) = (HashMap::new(), HashMap::new());
        for (at, Candidate { subscribed, .. }) in candidates.iter().enumerate() {
            let known = by_address.entry(std::ptr::from_ref(*subscribed));
            let cohort = *known.or_insert_with(|| {
                *by_topics.entry(*subscribed).or_insert_with(|| {
                    for topic in *subscribed {
                        wanted.entry(*topic).or_default().push(members.len());
                    }
                    members.push(Vec::new());
                    members.len() - 1
                })
            });
            members[cohort].push(at);
            of_candidate.push(cohort);
        }
        let wanted = wanted.into_iter().filter_map(|(id, cohorts)| {
            Some(WantedTopic {
                view: topics.by_id(id)?,
                subscribers: cohorts.iter().map(|it| members[*it].len()).sum(),
                cohorts,
            })
        });
        Self {
            topics: wanted.collect(),
            members,
            of_candidate,
        }
    }
}
