//! Finds queues by their names, URLs and ARNs, and stores data in the labels of their groups.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use quipu_broker::api::{
    DeliveryOrder, GroupConfig, LABEL_PREFIX, MemberId, QueueMember, QueueName, Role, Session,
    Topic,
};

use crate::{
    digests::sha256,
    error::{Code, Result, invalid},
    login::Login,
    params::Params,
    rights::Rights,
};

/// The account in URLs and ARNs. Requests may name any account.
pub(crate) const ACCOUNT: &str = "123456789012";
/// The region in the ARNs for a request that names none.
const DEFAULT_REGION: &str = "us-east-1";
/// The label with the region of the request that has created a queue.
pub(crate) const REGION: &str = "Region";
pub(crate) const FIFO_SUFFIX: &str = ".fifo";
pub(crate) const ORDER: &str = "quipu.share.order";

/// The sender of a request.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub(crate) session: Arc<Session>,
    pub(crate) login: Login,
    /// The scheme and the host by which the client has reached this node.
    pub(crate) endpoint: String,
    /// `None` for a request without a signature.
    pub(crate) region: Option<String>,
}

impl Caller {
    pub(crate) fn url(&self, queue: &str) -> String {
        format!("{}/{ACCOUNT}/{queue}", self.endpoint)
    }

    pub(crate) fn arn(&self, queue: &str) -> String {
        arn_in(self.region.as_deref().unwrap_or(DEFAULT_REGION), queue)
    }

    /// Returns the ARN of a queue, with its own region if it has one.
    pub(crate) fn arn_of(&self, queue: &Queue) -> String {
        let own = queue.label(REGION).map(|it| arn_in(it, queue.name()));
        own.unwrap_or_else(|| self.arn(queue.name()))
    }

    /// Returns the region of a queue, if the caller names another one. In AWS, the name would then
    /// mean another queue, so the caller must not get the URL of this one.
    pub(crate) fn other_region_of<'a>(&self, queue: &'a Queue) -> Option<&'a str> {
        let own = self.region.as_deref()?;
        queue.label(REGION).filter(|it| *it != own)
    }

    /// Fails with `code` if the name of a queue belongs to another region.
    pub(crate) fn check_region(&self, queue: &Queue, code: Code) -> Result<()> {
        self.other_region_of(queue).map_or(Ok(()), |region| {
            Err(code.error(format!(
                "the name {} belongs to a queue of region {region}: use another name, or that region if you mean that queue",
                queue.name()
            )))
        })
    }

    /// Returns a queue on which the caller has `rights`. A refusal does not show whether it exists.
    pub(crate) fn queue_named(&self, name: &str, rights: Rights) -> Result<Queue> {
        let find = || -> Result<Queue> {
            let id = QueueName::new(name, "")?;
            rights.check(&self.session, &id)?;
            let settings = self.session.queues().queue_settings(&id)?;
            let (topic, _) = self.session.topics().describe_topic(name)?;
            Ok(Queue {
                config: self.session.share_groups().group_config(&id.group),
                id,
                owns_topic: self.session.topics().owner_of(&topic).is(Role::SqsQueue),
                topic,
                settings,
            })
        };
        find().map_err(
            |error| match error.code.is_refusal() || !error.code.is_sender_fault() {
                true => error,
                false => Code::QueueDoesNotExist
                    .error(format!("queue {name:.250} does not exist: create it first")),
            },
        )
    }

    /// Returns the queue in the parameter `QueueUrl`.
    pub(crate) fn queue(&self, params: Params<'_>, rights: Rights) -> Result<Queue> {
        let url = params.required("QueueUrl")?.trim_end_matches('/');
        self.queue_named(url.rsplit('/').next().unwrap_or(url), rights)
    }

    pub(crate) fn queue_with_arn(&self, arn: &str, rights: Rights) -> Result<Queue> {
        let ["arn", _, "sqs", region, _, name] = arn.splitn(6, ':').collect::<Vec<_>>()[..] else {
            return Err(invalid(format!("{arn:.300} is not the ARN of a queue")));
        };
        let queue = self
            .queue_named(name, rights)
            .map_err(|error| match error.code {
                Code::QueueDoesNotExist => Code::ResourceNotFoundException.error(error.message),
                _ => error,
            })?;
        match queue.label(REGION).is_some_and(|it| it != region) {
            true => Err(Code::ResourceNotFoundException.error(format!(
                "region {region:.50} has no queue {name}: use {} if you mean that queue",
                self.arn_of(&queue)
            ))),
            false => Ok(queue),
        }
    }

    /// Sets and resets settings of a queue's group.
    pub(crate) async fn alter(
        &self,
        queue: &Queue,
        set: HashMap<String, String>,
        reset: Vec<String>,
    ) -> Result<()> {
        Ok(self
            .session
            .share_groups()
            .alter_group(&queue.id.group, set, reset, false)
            .await?)
    }
}

/// A queue with its settings at the time of a request.
#[derive(Debug)]
pub(crate) struct Queue {
    pub(crate) id: QueueName,
    pub(crate) topic: Arc<Topic>,
    /// Whether SQS requests may change and delete the topic.
    pub(crate) owns_topic: bool,
    pub(crate) config: Arc<GroupConfig>,
    /// The settings as they were given. Only labels are read from them, because a setting has
    /// several spellings.
    pub(crate) settings: HashMap<String, String>,
}

impl Queue {
    pub(crate) fn name(&self) -> &str {
        self.id.topic.as_str()
    }

    pub(crate) fn label(&self, name: &str) -> Option<&str> {
        let value = self.settings.get(&label(name));
        value.map(String::as_str).filter(|it| !it.is_empty())
    }

    /// Returns the labels whose names start with a prefix, without that prefix.
    pub(crate) fn labels(&self, prefix: &str) -> BTreeMap<&str, &str> {
        let prefix = label(prefix);
        self.settings
            .iter()
            .filter_map(|(name, value)| Some((name.strip_prefix(&prefix)?, value.as_str())))
            .collect()
    }

    pub(crate) fn is_fifo(&self) -> bool {
        self.name().ends_with(FIFO_SUFFIX) && self.config.order != DeliveryOrder::None
    }
}

fn arn_in(region: &str, queue: &str) -> String {
    format!("arn:aws:sqs:{region}:{ACCOUNT}:{queue}")
}

/// Returns the name of the group setting that stores a label.
pub(crate) fn label(name: &str) -> String {
    format!("{LABEL_PREFIX}sqs.{name}")
}

/// Returns the member that each request for the same purpose has, and that gets its messages again.
pub(crate) fn repeating_member(purpose: &str) -> Result<MemberId> {
    let id = format!("{}{:.32}", QueueMember::REPEATING_PREFIX, sha256(purpose));
    MemberId::new(&id).map_err(|error| Code::InternalFailure.error(error.to_string()))
}
