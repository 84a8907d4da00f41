//! Adds the public services to the gRPC port of a node.

use quipu_broker::api::BrokerApi;
use quipu_proto::v1::{
    admin_server::{self, AdminServer},
    groups_server::{self, GroupsServer},
    log_server::{self, LogServer},
    queue_server::{self, QueueServer},
};
use quipu_transport::{GrpcServer, GrpcService, MAX_ADMIN_MESSAGE_BYTES, MAX_MESSAGE_BYTES};
use tonic_health::{ServingStatus, server::HealthReporter};

use crate::{
    admin_service::AdminService, cluster_id_check::ClusterIdCheck, groups_service::GroupsService,
    log_service::LogService, queue_service::QueueService, throttle::ThrottledService,
};

/// Serves the public API on the gRPC port, until the node stops and the last request has ended.
pub async fn serve(api: BrokerApi, server: GrpcServer) {
    let log = LogServer::new(LogService { api: api.clone() })
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    let log = ThrottledService {
        api: api.clone(),
        service: log,
    };
    let admin = AdminServer::new(AdminService { api: api.clone() })
        .max_decoding_message_size(MAX_ADMIN_MESSAGE_BYTES);
    let groups = GroupsServer::new(GroupsService { api: api.clone() })
        .max_decoding_message_size(MAX_ADMIN_MESSAGE_BYTES);
    let queue = QueueServer::new(QueueService { api: api.clone() })
        .max_decoding_message_size(MAX_ADMIN_MESSAGE_BYTES);
    let (reporter, health) = tonic_health::server::health_reporter();
    let server = server
        .add_client_service(checked(&api, log))
        .add_client_service(checked(&api, admin))
        .add_client_service(checked(&api, groups))
        .add_client_service(checked(&api, queue))
        .add_client_service(checked(&api, health));
    let server = match (reflection().build_v1(), reflection().build_v1alpha()) {
        (Ok(v1), Ok(v1alpha)) => server
            .add_client_service(checked(&api, v1))
            .add_client_service(checked(&api, v1alpha)),
        (Err(error), _) | (_, Err(error)) => {
            tracing::error!(%error, "gRPC reflection is not available: use the .proto files");
            server
        }
    };
    report_health(&reporter, ServingStatus::Serving).await;
    let report_stop = async move {
        api.stopping().await;
        report_health(&reporter, ServingStatus::NotServing).await;
    };
    tokio::join!(report_stop, server.serve());
}

fn checked<S: GrpcService>(api: &BrokerApi, service: S) -> ClusterIdCheck<S> {
    ClusterIdCheck {
        api: api.clone(),
        service,
    }
}

async fn report_health(reporter: &HealthReporter, status: ServingStatus) {
    for service in [
        log_server::SERVICE_NAME,
        admin_server::SERVICE_NAME,
        groups_server::SERVICE_NAME,
        queue_server::SERVICE_NAME,
    ] {
        reporter.set_service_status(service, status).await;
    }
}

fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(quipu_proto::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}
