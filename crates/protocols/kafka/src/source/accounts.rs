//! The users and the quotas of the source.

use quipu_broker::mirror::QuotaEntity;

use super::{
    brokers::Brokers,
    errors::{Result, check},
};
use crate::{
    error::ErrorCode,
    wire::messages::{
        describe_client_quotas_request::DescribeClientQuotasRequest,
        describe_user_scram_credentials_request::DescribeUserScramCredentialsRequest,
    },
};

pub(super) async fn users(brokers: &Brokers) -> Result<Vec<String>> {
    // An empty list means all users too. Kafka never answers if it denies a request without one.
    let request = DescribeUserScramCredentialsRequest {
        users: Some(Vec::new()),
    };
    let response = brokers.call_any(&request).await?;
    if response.error_code != ErrorCode::SecurityDisabled.code() {
        check(response.error_code, "Describe", &"the cluster")?;
    }
    Ok(response
        .results
        .iter()
        .map(|it| it.user.to_string())
        .collect())
}

pub(super) async fn quotas(brokers: &Brokers) -> Result<Vec<QuotaEntity>> {
    let response = brokers
        .call_any(&DescribeClientQuotasRequest::default())
        .await?;
    check(response.error_code, "DescribeConfigs", &"the cluster")?;
    let entities = response.entries.iter().flatten().map(|entry| {
        let parts = entry.entity.iter();
        parts
            .map(|it| {
                (
                    it.entity_type.to_string(),
                    it.entity_name.as_deref().map(str::to_owned),
                )
            })
            .collect()
    });
    Ok(entities.collect())
}
