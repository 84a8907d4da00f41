//! The ACLs of the source.

use quipu_broker::mirror::{Each, SourceError, SourceErrorKind};
use quipu_model::acl::Acl;

use super::{
    brokers::Brokers,
    errors::{Result, check, refused},
};
use crate::{
    api::acls::{ANY, parse},
    error::ErrorCode,
    wire::messages::{
        create_acls_request::AclCreation, describe_acls_request::DescribeAclsRequest,
    },
};

/// An answer names a resource once for all of its ACLs, so its size does not bound their memory.
const MAX_NAME_BYTES: usize = 32 << 20;

pub(super) async fn list(brokers: &Brokers) -> Result<Each<Acl>> {
    let request = DescribeAclsRequest {
        resource_type_filter: ANY,
        resource_name_filter: None,
        pattern_type_filter: ANY,
        principal_filter: None,
        host_filter: None,
        operation: ANY,
        permission_type: ANY,
    };
    let response = brokers.call_any(&request).await?;
    if response.error_code == ErrorCode::SecurityDisabled.code() {
        let message = "the source does not use ACLs: leave out --acls";
        return Err(SourceError::new(SourceErrorKind::Absent, message));
    }
    check(response.error_code, "Describe", &"the cluster")?;
    let names = response
        .resources
        .iter()
        .map(|it| it.resource_name.len() * it.acls.len());
    if names.sum::<usize>() > MAX_NAME_BYTES {
        return Err(refused("the source has too many ACLs: leave out --acls"));
    }
    let mut acls = Vec::new();
    for resource in response.resources {
        for entry in resource.acls {
            let acl = AclCreation {
                resource_type: resource.resource_type,
                resource_name: resource.resource_name.clone(),
                resource_pattern_type: resource.pattern_type,
                principal: entry.principal,
                host: entry.host,
                operation: entry.operation,
                permission_type: entry.permission_type,
            };
            acls.push(parse(&acl).map_err(|(_, cause)| {
                refused(format!(
                    "the ACL of {:?} on {:?}: {cause}",
                    acl.principal, acl.resource_name
                ))
            }));
        }
    }
    Ok(acls)
}
