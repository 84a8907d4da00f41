//! Settles the deliveries of a queue member, for a call or within its stream.

use quipu_broker::{
    BrokerError,
    api::{MemberId, QueueName, Session, decode_settlement},
};
use quipu_proto::v1::{SettleResponse, Settlement};

use crate::convert::invalid_request_error;

const MAX_SETTLEMENTS: usize = 10_000;

pub(crate) async fn settle(
    session: &Session,
    queue: &QueueName,
    member: &MemberId,
    settlements: Vec<Settlement>,
) -> Result<SettleResponse, BrokerError> {
    if settlements.len() > MAX_SETTLEMENTS {
        return Err(invalid_request_error(format!(
            "the request has more than {MAX_SETTLEMENTS} settlements: split it"
        )));
    }
    let settlements = settlements.into_iter().map(decode_settlement);
    let settlements = settlements.collect::<Result<_, _>>()?;
    let results = session.queues().settle(queue, member, settlements).await?;
    let errors = (0..).zip(results).filter_map(|(index, result)| {
        Some((index, session.listener().redirect(result.err()?).into()))
    });
    Ok(SettleResponse {
        errors: errors.collect(),
    })
}
