//! The service `quipu.v1.Access`.

use std::collections::HashSet;

use quipu_broker::{
    BrokerError,
    api::{
        AccessDecision, Mechanism, Session, UserChange, UserDescription, decode_acl, encode_acl,
    },
};
use quipu_model::{
    Offset,
    acl::{Acl, Operation},
};
use quipu_proto::v1::{self, access_server::Access};
use tonic::{Request, Response, Status};

use crate::session::accept;

type Reply<T> = Result<Response<T>, Status>;

/// Serves users, ACLs and the history.
#[derive(Clone, Debug)]
pub(crate) struct AccessService;

impl Access for AccessService {
    async fn alter_user(
        &self,
        request: Request<v1::AlterUserRequest>,
    ) -> Reply<v1::AlterUserResponse> {
        let (session, request) = accept(request)?;
        let change = UserChange {
            name: request.name,
            create: request.create,
            password: request.password.map(Into::into),
            access_key: request.access_key.map(Into::into),
            add_roles: request.add_roles,
            remove_roles: request.remove_roles,
            ..UserChange::default()
        };
        session.access().alter_user(change).await?;
        Ok(Response::new(v1::AlterUserResponse {}))
    }

    async fn delete_user(
        &self,
        request: Request<v1::DeleteUserRequest>,
    ) -> Reply<v1::DeleteUserResponse> {
        let (session, request) = accept(request)?;
        session.access().delete_user(&request.name).await?;
        Ok(Response::new(v1::DeleteUserResponse {}))
    }

    async fn list_users(
        &self,
        request: Request<v1::ListUsersRequest>,
    ) -> Reply<v1::ListUsersResponse> {
        let (session, _) = accept(request)?;
        let users = session
            .access()
            .users()?
            .into_iter()
            .map(encode_user)
            .collect();
        Ok(Response::new(v1::ListUsersResponse { users }))
    }

    async fn create_acls(&self, request: Request<v1::AclList>) -> Reply<v1::CreateAclsResponse> {
        let (session, request) = accept(request)?;
        session
            .access()
            .create_acls(&acls_to_change(&session, &request)?)
            .await?;
        Ok(Response::new(v1::CreateAclsResponse {}))
    }

    async fn delete_acls(&self, request: Request<v1::AclList>) -> Reply<v1::AclList> {
        let (session, request) = accept(request)?;
        let selected: HashSet<_> = acls_to_change(&session, &request)?.into_iter().collect();
        let deleted = session
            .access()
            .delete_acls(|acl| selected.contains(acl))
            .await?;
        Ok(acl_list(&deleted))
    }

    async fn list_acls(&self, request: Request<v1::ListAclsRequest>) -> Reply<v1::AclList> {
        let (session, _) = accept(request)?;
        Ok(acl_list(&session.access().acls()?))
    }

    async fn review_acls(&self, request: Request<v1::AclList>) -> Reply<v1::ReviewAclsResponse> {
        let (session, request) = accept(request)?;
        session.access().check_security_admin(Operation::Describe)?;
        let acls: Result<Vec<_>, _> = request.acls.iter().map(decode_acl).collect();
        let warnings = session
            .access()
            .review_acls(&acls.map_err(BrokerError::from)?)?;
        Ok(Response::new(v1::ReviewAclsResponse { warnings }))
    }

    async fn check_access(
        &self,
        request: Request<v1::CheckAccessRequest>,
    ) -> Reply<v1::CheckAccessResponse> {
        let (session, request) = accept(request)?;
        let decision = decide(&session, request)?;
        Ok(Response::new(v1::CheckAccessResponse {
            allowed: decision.is_allowed,
            acl: decision.acl.as_ref().map(encode_acl),
        }))
    }

    async fn list_history(
        &self,
        request: Request<v1::ListHistoryRequest>,
    ) -> Reply<v1::ListHistoryResponse> {
        let (session, request) = accept(request)?;
        let page = session
            .access()
            .history(Offset::new(request.offset))
            .await?;
        let entries = page.entries.into_iter().map(|entry| v1::HistoryEntry {
            offset: entry.offset.get(),
            timestamp_ms: entry.timestamp.get(),
            principal: entry.principal,
            description: entry.description,
        });
        Ok(Response::new(v1::ListHistoryResponse {
            entries: entries.collect(),
            next_offset: page.next.map(Offset::get),
        }))
    }
}

fn acls_to_change(session: &Session, list: &v1::AclList) -> Result<Vec<Acl>, BrokerError> {
    session.access().check_security_admin(Operation::Alter)?;
    list.acls.iter().map(|acl| Ok(decode_acl(acl)?)).collect()
}

fn acl_list(acls: &[Acl]) -> Response<v1::AclList> {
    Response::new(v1::AclList {
        acls: acls.iter().map(encode_acl).collect(),
    })
}

fn decide(
    session: &Session,
    request: v1::CheckAccessRequest,
) -> Result<AccessDecision, BrokerError> {
    session.access().check_security_admin(Operation::Describe)?;
    // The fields follow the same rules as those of an ACL.
    let query = decode_acl(&v1::Acl {
        principal: request.principal,
        host: request.host,
        resource_type: request.resource_type,
        name: request.name,
        operation: request.operation,
        ..v1::Acl::default()
    })?;
    let resource = (query.resource_type, query.name.as_str());
    session
        .access()
        .check_access(&query.principal, query.host, query.operation, resource)
}

fn encode_user(user: UserDescription) -> v1::User {
    let mechanisms = user.scram.iter().map(|(hash, _)| Mechanism::Scram(*hash));
    v1::User {
        name: user.principal.name().to_owned(),
        mechanisms: mechanisms.map(|it| it.name().to_owned()).collect(),
        has_access_key: user.has_access_key,
        roles: user.roles.iter().map(|it| it.name().to_owned()).collect(),
    }
}
