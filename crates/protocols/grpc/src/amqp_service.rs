//! The gRPC service `quipu.v1.Amqp`.

use quipu_proto::v1::{
    DescribeAmqpRequest, DescribeAmqpResponse, ImportAmqpRequest, ImportAmqpResponse,
    amqp_server::Amqp,
};
use tonic::{Request, Response, Status};

use crate::session::accept;

#[derive(Clone, Debug)]
pub(crate) struct AmqpService;

impl Amqp for AmqpService {
    async fn describe_amqp(
        &self,
        request: Request<DescribeAmqpRequest>,
    ) -> Result<Response<DescribeAmqpResponse>, Status> {
        let (session, request) = accept(request)?;
        Ok(Response::new(
            session
                .amqp(&request.vhost)
                .describe(&request.queue)
                .await?,
        ))
    }

    async fn import_amqp(
        &self,
        request: Request<ImportAmqpRequest>,
    ) -> Result<Response<ImportAmqpResponse>, Status> {
        let (session, request) = accept(request)?;
        Ok(Response::new(
            session
                .amqp(&request.vhost)
                .import(&request.definitions)
                .await?,
        ))
    }
}
