//! Adds the public services to the gRPC port of a node.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use quipu_broker::api::BrokerApi;
use quipu_proto::v1::{
    access_server::{self, AccessServer},
    admin_server::{self, AdminServer},
    amqp_server::{self, AmqpServer},
    dead_letters_server::{self, DeadLettersServer},
    groups_server::{self, GroupsServer},
    log_server::{self, LogServer},
    mirrors_server::{self, MirrorsServer},
    monitor_server::{self, MonitorServer},
    operations_server::{self, OperationsServer},
    plans_server::{self, PlansServer},
    queue_server::{self, QueueServer},
    records_server::{self, RecordsServer},
    repairs_server::{self, RepairsServer},
    schemas_server::{self, SchemasServer},
    transactions_server::{self, TransactionsServer},
};
use quipu_transport::{GrpcServer, GrpcService, MAX_ADMIN_MESSAGE_BYTES, MAX_MESSAGE_BYTES};
use tokio::time::timeout;
use tonic_health::{ServingStatus, server::HealthReporter};

use crate::{
    access_service::AccessService, admin_service::AdminService, amqp_service::AmqpService,
    cluster_id_check::ClusterIdCheck, dead_letters_service::DeadLettersService,
    groups_service::GroupsService, log_service::LogService, mirrors_service::MirrorsService,
    monitor_service::MonitorService, operations_service::OperationsService,
    plans_service::PlansService, polls::Polls, queue_service::QueueService,
    records_service::RecordsService, repairs_service::RepairsService,
    schemas_service::SchemasService, session::Authenticated, throttle::ThrottledService,
    transactions_service::TransactionsService,
};

/// Health checks need no authentication. Their requests contain only the name of a service.
const MAX_HEALTH_MESSAGE_BYTES: usize = 1 << 10;
/// A schema has up to 1 MiB. The registry explains that limit to the sender of a larger one.
const MAX_SCHEMA_MESSAGE_BYTES: usize = 4 << 20;
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Serves the public API on the gRPC port, until the node stops and the last request has ended.
pub fn serve(api: BrokerApi, server: GrpcServer) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let log = LogServer::new(LogService)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        let log = ThrottledService {
            api: api.clone(),
            service: log,
        };
        let polls = Arc::<Polls>::default();
        let records = ThrottledService {
            api: api.clone(),
            service: RecordsServer::new(RecordsService {
                polls: Arc::clone(&polls),
            })
            .max_decoding_message_size(MAX_MESSAGE_BYTES),
        };
        let admin =
            AdminServer::new(AdminService).max_decoding_message_size(MAX_ADMIN_MESSAGE_BYTES);
        let groups =
            GroupsServer::new(GroupsService).max_decoding_message_size(MAX_ADMIN_MESSAGE_BYTES);
        let queue =
            QueueServer::new(QueueService).max_decoding_message_size(MAX_ADMIN_MESSAGE_BYTES);
        let dead_letters =
            DeadLettersServer::new(DeadLettersService).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let plans =
            PlansServer::new(PlansService).max_decoding_message_size(MAX_ADMIN_MESSAGE_BYTES);
        let access =
            AccessServer::new(AccessService).max_decoding_message_size(MAX_ADMIN_MESSAGE_BYTES);
        let transactions = TransactionsServer::new(TransactionsService)
            .max_decoding_message_size(MAX_ADMIN_MESSAGE_BYTES);
        let mirrors =
            MirrorsServer::new(MirrorsService).max_decoding_message_size(MAX_ADMIN_MESSAGE_BYTES);
        let monitor =
            MonitorServer::new(MonitorService).max_decoding_message_size(MAX_ADMIN_MESSAGE_BYTES);
        let operations = OperationsServer::new(OperationsService)
            .max_decoding_message_size(MAX_ADMIN_MESSAGE_BYTES);
        // The definitions of a large installation have several megabytes.
        let amqp = AmqpServer::new(AmqpService).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let schemas =
            SchemasServer::new(SchemasService).max_decoding_message_size(MAX_SCHEMA_MESSAGE_BYTES);
        let repairs =
            RepairsServer::new(RepairsService).max_decoding_message_size(MAX_ADMIN_MESSAGE_BYTES);
        let (reporter, health) = tonic_health::server::health_reporter();
        let server = server
            .add_client_service(checked(&api, log))
            .add_client_service(checked(&api, records))
            .add_client_service(checked(&api, admin))
            .add_client_service(checked(&api, groups))
            .add_client_service(checked(&api, queue))
            .add_client_service(checked(&api, dead_letters))
            .add_client_service(checked(&api, plans))
            .add_client_service(checked(&api, access))
            .add_client_service(checked(&api, transactions))
            .add_client_service(checked(&api, mirrors))
            .add_client_service(checked(&api, monitor))
            .add_client_service(checked(&api, operations))
            .add_client_service(checked(&api, amqp))
            .add_client_service(checked(&api, schemas))
            .add_client_service(checked(&api, repairs))
            .add_client_service(health.max_decoding_message_size(MAX_HEALTH_MESSAGE_BYTES));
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
        let serving = async { tokio::join!(follow_health(&api, &reporter), server.serve()) };
        tokio::select! {
            _ = serving => {}
            () = polls.expire_rests() => {}
        }
    })
}

/// Authentication comes first, because the cluster id is hidden from unknown clients.
fn checked<S: GrpcService>(api: &BrokerApi, service: S) -> Authenticated<ClusterIdCheck<S>> {
    Authenticated {
        api: api.clone(),
        service: ClusterIdCheck {
            api: api.clone(),
            service,
        },
    }
}

/// Sends the clients that watch the health to other nodes while this one is cut off, and when it
/// stops.
async fn follow_health(api: &BrokerApi, reporter: &HealthReporter) {
    let mut was_cut_off = false;
    while timeout(HEALTH_CHECK_INTERVAL, api.stopping())
        .await
        .is_err()
    {
        if api.is_cut_off() != was_cut_off {
            was_cut_off = !was_cut_off;
            let status = match was_cut_off {
                true => ServingStatus::NotServing,
                false => ServingStatus::Serving,
            };
            report_health(reporter, status).await;
        }
    }
    report_health(reporter, ServingStatus::NotServing).await;
}

async fn report_health(reporter: &HealthReporter, status: ServingStatus) {
    for service in [
        log_server::SERVICE_NAME,
        records_server::SERVICE_NAME,
        admin_server::SERVICE_NAME,
        groups_server::SERVICE_NAME,
        queue_server::SERVICE_NAME,
        dead_letters_server::SERVICE_NAME,
        plans_server::SERVICE_NAME,
        repairs_server::SERVICE_NAME,
        access_server::SERVICE_NAME,
        transactions_server::SERVICE_NAME,
        mirrors_server::SERVICE_NAME,
        monitor_server::SERVICE_NAME,
        operations_server::SERVICE_NAME,
        amqp_server::SERVICE_NAME,
        schemas_server::SERVICE_NAME,
    ] {
        reporter.set_service_status(service, status).await;
    }
}

fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(quipu_proto::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}
