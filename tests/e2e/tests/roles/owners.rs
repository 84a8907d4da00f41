//! Each kind of owner, as its own clients use it.

use anyhow::Result;
use serde_json::{Value, json};

use super::fronts::{Fronts, eventually};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Queue,
    Sqs,
    Fifo,
    Amqp,
    AmqpStream,
    Redis,
    DeadLetters,
}

pub(super) const KINDS: [Kind; 7] = [
    Kind::Queue,
    Kind::Sqs,
    Kind::Fifo,
    Kind::Amqp,
    Kind::AmqpStream,
    Kind::Redis,
    Kind::DeadLetters,
];

impl Kind {
    pub(super) fn role(self) -> &'static str {
        match self {
            Self::Queue => "queue",
            Self::Sqs | Self::Fifo => "sqs-queue",
            Self::Amqp => "amqp-queue",
            Self::AmqpStream => "amqp-stream",
            Self::Redis => "redis-stream",
            Self::DeadLetters => "dead-letters",
        }
    }

    /// Returns whether its consumers finish messages.
    pub(super) fn finishes(self) -> bool {
        !matches!(self, Self::AmqpStream | Self::DeadLetters)
    }
}

#[derive(Clone, Debug)]
pub(super) struct Owner {
    pub(super) kind: Kind,
    pub(super) name: String,
    pub(super) topic: String,
}

fn lines(text: &str) -> Vec<String> {
    text.lines().map(str::to_owned).collect()
}

impl Owner {
    pub(super) fn named(kind: Kind, stem: &str) -> Self {
        let name = match kind {
            Kind::Fifo => format!("{stem}.fifo"),
            _ => stem.to_owned(),
        };
        let topic = match kind {
            Kind::DeadLetters => format!("{name}.{name}.dead"),
            _ => name.clone(),
        };
        Self { kind, name, topic }
    }

    /// Creates an owner whose topic has the messages `done`, `a` and `b`. The first is finished.
    pub(super) fn filled(fronts: &Fronts, kind: Kind, case: &str) -> Result<Self> {
        let owner = Self::named(kind, &format!("{kind:?}-{case}"));
        owner.create(fronts)?;
        owner.fill(fronts)?;
        Ok(owner)
    }

    pub(super) fn fill(&self, fronts: &Fronts) -> Result<()> {
        self.send(fronts, "done")?;
        assert_eq!(self.take_all(fronts)?, ["done"], "{self:?}");
        self.send(fronts, "a")?;
        self.send(fronts, "b")
    }

    pub(super) fn create(&self, fronts: &Fronts) -> Result<()> {
        let name = &self.name;
        match self.kind {
            Kind::Queue | Kind::DeadLetters => {
                fronts.cli(&format!("queue create {name}")).map(drop)
            }
            Kind::Sqs => fronts.sqs("CreateQueue", name, json!({})).map(drop),
            Kind::Fifo => {
                let fifo = json!({"Attributes": {"FifoQueue": "true"}});
                fronts.sqs("CreateQueue", name, fifo).map(drop)
            }
            Kind::Amqp => fronts.amqp()?.declare(name, &[]),
            Kind::AmqpStream => fronts.amqp()?.declare(name, &[("x-queue-type", "stream")]),
            Kind::Redis => fronts
                .redis(&format!("XGROUP CREATE {name} g 0 MKSTREAM"))
                .map(drop),
        }
    }

    pub(super) fn send(&self, fronts: &Fronts, body: &str) -> Result<()> {
        let name = &self.name;
        match self.kind {
            Kind::Queue => fronts.pipe(body, &format!("queue send {name}")).map(drop),
            Kind::Sqs => fronts.sqs("SendMessage", name, json!({"MessageBody": body})).map(drop),
            // The queue must drop the repetitions in other message groups.
            Kind::Fifo => ["first", "second", "third"].into_iter().try_for_each(|group| {
                let message = json!({"MessageBody": body, "MessageGroupId": group, "MessageDeduplicationId": body});
                fronts.sqs("SendMessage", name, message).map(drop)
            }),
            Kind::Amqp | Kind::AmqpStream => fronts.amqp()?.publish(name, body),
            Kind::Redis => {
                let id = fronts.redis(&format!("XADD {name} * value {body}"))?;
                assert!(!id[0].starts_with("0-"), "{self:?}: the id {id:?} has no time");
                Ok(())
            }
            Kind::DeadLetters => {
                fronts.pipe(body, &format!("queue send {name} --expire-after 0s"))?;
                eventually("the expiry", || {
                    let _ = fronts.cli(&format!("queue describe {name}"));
                    let _ = fronts.sqs("ReceiveMessage", name, json!({}));
                    self.take_all(fronts).is_ok_and(|it| it.iter().any(|it| it == body))
                });
                Ok(())
            }
        }
    }

    /// Finishes all messages, or reads those of a log.
    pub(super) fn take_all(&self, fronts: &Fronts) -> Result<Vec<String>> {
        let (name, mut bodies) = (&self.name, Vec::new());
        match self.kind {
            Kind::Queue | Kind::Sqs | Kind::Fifo => loop {
                let received =
                    fronts.sqs("ReceiveMessage", name, json!({"MaxNumberOfMessages": 10}))?;
                let Some(messages) = received["Messages"].as_array().filter(|it| !it.is_empty())
                else {
                    break;
                };
                for message in messages {
                    bodies.push(message["Body"].as_str().unwrap().to_owned());
                    let handle: &Value = &message["ReceiptHandle"];
                    fronts.sqs("DeleteMessage", name, json!({"ReceiptHandle": handle}))?;
                }
            },
            Kind::Amqp => {
                let mut channel = fronts.amqp()?;
                while let Some(body) = channel.get(name, true)? {
                    bodies.push(body);
                }
                channel.close()?;
            }
            Kind::Redis => {
                let reply =
                    fronts.redis(&format!("XREADGROUP GROUP g c NOACK STREAMS {name} >"))?;
                bodies.extend(
                    reply
                        .windows(2)
                        .filter(|it| it[0] == "value")
                        .map(|it| it[1].clone()),
                );
            }
            Kind::AmqpStream | Kind::DeadLetters => {
                bodies = lines(&fronts.cli(&format!("consume {} --format=raw", self.topic))?);
            }
        }
        Ok(bodies)
    }

    /// Deletes the owner through its own front.
    pub(super) fn delete(&self, fronts: &Fronts) -> Result<()> {
        let name = &self.name;
        match self.kind {
            Kind::Queue | Kind::DeadLetters => {
                fronts.cli(&format!("queue delete {name} --yes")).map(drop)
            }
            Kind::Sqs | Kind::Fifo => fronts.sqs("DeleteQueue", name, json!({})).map(drop),
            Kind::Amqp | Kind::AmqpStream => fronts.amqp()?.delete(name),
            Kind::Redis => fronts.redis(&format!("DEL {name}")).map(drop),
        }
    }

    /// Checks that a filled owner still takes messages, and delivers each unfinished one once.
    pub(super) fn assert_intact(&self, fronts: &Fronts) {
        self.send(fronts, "c")
            .unwrap_or_else(|error| panic!("{self:?}: {error}"));
        let mut bodies = self
            .take_all(fronts)
            .unwrap_or_else(|error| panic!("{self:?}: {error}"));
        if fronts.topic(&self.topic).unwrap()["partitions"] != 1 {
            bodies.sort_by_key(|it| (it != "done", it.clone()));
        }
        let first = usize::from(self.kind.finishes());
        assert_eq!(bodies, ["done", "a", "b", "c"][first..], "{self:?}");
    }

    /// Checks that a new owner with the name of a deleted one has only its own messages.
    pub(super) fn assert_starts_empty(&self, fronts: &Fronts) {
        self.create(fronts)
            .unwrap_or_else(|error| panic!("{self:?}: {error}"));
        self.send(fronts, "new").unwrap();
        assert_eq!(self.take_all(fronts).unwrap(), ["new"], "{self:?}");
        assert_eq!(fronts.topic(&self.topic).unwrap()["role"], self.kind.role());
    }
}
