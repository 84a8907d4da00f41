//! DescribeTransactions and ListTransactions: the transactions as their coordinator sees them.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
    time::Duration,
};

use quipu_broker::{
    BrokerError, Reason,
    api::{TransactionState, TransactionView},
};
use quipu_model::{Decision, TimestampMs, TransactionalId};
use regex::{Regex, RegexBuilder};

use super::milliseconds;
use crate::{
    client::Client,
    error::ErrorCode,
    reply::Outcome,
    wire::{
        Text,
        messages::{
            describe_transactions_request::DescribeTransactionsRequest,
            describe_transactions_response::{
                DescribeTransactionsResponse, DescribedTransaction, TopicPartitions,
            },
            list_transactions_request::ListTransactionsRequest,
            list_transactions_response::{ListTransactionsResponse, ListedTransaction},
        },
    },
};

/// The states that Kafka knows. The last two do not occur in Quipu.
const STATES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "PrepareEpochFence",
    "Dead",
];
/// The maximum size of a pattern for transactional ids: as text, and after its compilation.
const MAX_PATTERN_BYTES: usize = 1024;
const MAX_REGEX_BYTES: usize = 1 << 20;

fn state_name(view: &TransactionView) -> &'static str {
    match view.state {
        TransactionState::Empty => "Empty",
        TransactionState::Ongoing => "Ongoing",
        TransactionState::Ending(Decision::Commit) => "PrepareCommit",
        TransactionState::Ending(Decision::Abort) => "PrepareAbort",
        TransactionState::Ended(Decision::Commit) => "CompleteCommit",
        TransactionState::Ended(Decision::Abort) => "CompleteAbort",
    }
}

/// Describes each id once, so that a request cannot multiply the coordinator's state.
pub(crate) async fn describe_transactions(
    client: &Arc<Client>,
    request: DescribeTransactionsRequest,
    _version: i16,
) -> Outcome<DescribeTransactionsResponse> {
    let mut seen = HashSet::new();
    let mut response = DescribeTransactionsResponse::default();
    for id in &request.transactional_ids {
        if seen.insert(&**id) {
            let described = describe(client, id).await;
            response
                .transactions
                .push(described.unwrap_or_else(|error| failure(id, &error)));
        }
    }
    let topics = response.transactions.iter().flat_map(|it| &it.topics);
    let bytes: usize = topics
        .map(|it| it.name.len() + size_of_val(&*it.partitions))
        .sum();
    let bytes = bytes + size_of_val(&*response.transactions);
    Outcome::with_memory(response, &client.memory, bytes).await
}

async fn describe(client: &Client, id: &str) -> Result<DescribedTransaction, BrokerError> {
    let id = TransactionalId::new(id)?;
    let (view, participants) = client
        .session
        .transactions()
        .describe_transaction(&id)
        .await?;
    let mut topics = BTreeMap::<_, Vec<_>>::new();
    for (topic, partition) in &participants {
        topics
            .entry(topic.as_str())
            .or_default()
            .push(partition.get() as i32);
    }
    let topics = topics
        .into_iter()
        .map(|(name, partitions)| TopicPartitions {
            name: name.into(),
            partitions,
        });
    Ok(DescribedTransaction {
        error_code: ErrorCode::None.code(),
        transactional_id: id.as_str().into(),
        state: state_name(&view).into(),
        timeout_ms: milliseconds(view.timeout),
        start_time_ms: view.started_at.map_or(-1, TimestampMs::get),
        producer_id: view.producer.id.get(),
        producer_epoch: view.producer.epoch.get(),
        topics: topics.collect(),
    })
}

fn failure(id: &Text, error: &BrokerError) -> DescribedTransaction {
    let error = match error.reason {
        Reason::UnknownTransactionalId => ErrorCode::TransactionalIdNotFound,
        _ => ErrorCode::from_transaction_error(error),
    };
    DescribedTransaction {
        error_code: error.code(),
        transactional_id: id.clone(),
        ..DescribedTransaction::default()
    }
}

pub(crate) async fn list_transactions(
    client: &Arc<Client>,
    mut request: ListTransactionsRequest,
    _version: i16,
) -> Outcome<ListTransactionsResponse> {
    request.producer_id_filters.sort_unstable();
    let (error, transactions) = match list(client, &request).await {
        Ok(transactions) => (ErrorCode::None, transactions),
        Err(error) => (error, Vec::new()),
    };
    let sizes = transactions
        .iter()
        .map(|it| size_of_val(it) + it.transactional_id.len());
    let bytes = sizes.sum();
    request
        .state_filters
        .retain(|state| !STATES.contains(&&**state));
    let response = ListTransactionsResponse {
        error_code: error.code(),
        unknown_state_filters: request.state_filters,
        transactions,
        ..ListTransactionsResponse::default()
    };
    Outcome::with_memory(response, &client.memory, bytes).await
}

/// Returns the transactions that pass all filters. The producer ids must be sorted.
async fn list(
    client: &Client,
    request: &ListTransactionsRequest,
) -> Result<Vec<ListedTransaction>, ErrorCode> {
    let pattern = match request.transactional_id_pattern.as_deref() {
        None | Some("") => None,
        Some(pattern) => Some(compile(pattern).ok_or(ErrorCode::InvalidRegularExpression)?),
    };
    let (filters, producers) = (&request.state_filters, &request.producer_id_filters);
    let mut states = STATES.to_vec();
    states.retain(|state| filters.is_empty() || filters.iter().any(|it| **it == **state));
    let open_for = u64::try_from(request.duration_filter)
        .ok()
        .map(Duration::from_millis);
    let views = client
        .session
        .transactions()
        .list_transactions(open_for)
        .await;
    let views = views.map_err(|error| ErrorCode::from_transaction_error(&error))?;
    let views = views.into_iter().filter(|view| {
        states.contains(&state_name(view))
            && (producers.is_empty() || producers.binary_search(&view.producer.id.get()).is_ok())
            && pattern
                .as_ref()
                .is_none_or(|it| it.is_match(view.id.as_str()))
    });
    let listed = views.map(|view| ListedTransaction {
        transactional_id: view.id.as_str().into(),
        producer_id: view.producer.id.get(),
        state: state_name(&view).into(),
    });
    Ok(listed.collect())
}

/// Compiles a pattern that must match a complete id.
fn compile(pattern: &str) -> Option<Regex> {
    if pattern.len() > MAX_PATTERN_BYTES {
        return None;
    }
    let build = |text: &str| {
        RegexBuilder::new(text)
            .size_limit(MAX_REGEX_BYTES)
            .build()
            .ok()
    };
    // The pattern must be valid alone, or an unbalanced `)` could close the group around it.
    build(pattern)?;
    build(&format!("^(?:{pattern})$"))
}
