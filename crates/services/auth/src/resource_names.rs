//! The names under which ACLs find a resource.

/// Returns whether a topic resource stands for an exchange of AMQP, for a subject of schemas, or
/// for a key, a channel or the scripts of Redis. The keys of the databases 1 to 15 have the number
/// before the colon.
fn is_reserved(name: &str) -> bool {
    name.split_once(':').is_some_and(|(kind, _)| {
        matches!(kind, "exchange" | "channel" | "script" | "subject")
            || matches!(
                kind.strip_prefix("key").map(str::as_bytes),
                Some([] | [b'1'..=b'9'] | [b'1', b'0'..=b'5'])
            )
    })
}

/// Returns the length of the shortest prefix that allows something on such a resource. It includes
/// the colon, because `sub*` is meant for topics, and not for all schemas.
pub(crate) fn shortest_reserved_grant(name: &str) -> Option<usize> {
    let colon = name.find(':')?;
    is_reserved(name).then_some(colon + 1)
}

/// A name in which a dash stands for any character but an ASCII letter or digit.
#[derive(Clone, Debug)]
pub struct Outline {
    pub start: String,
    /// Whether the name can continue.
    pub is_shortened: bool,
}

impl Outline {
    /// Returns whether the name of an ACL can be meant for this name.
    pub(crate) fn fits(&self, pattern: &str, is_prefix: bool) -> bool {
        let is_same = |(own, other): (char, char)| {
            own == other || own == '-' && !other.is_ascii_alphanumeric()
        };
        let (own, other) = (self.start.chars().count(), pattern.chars().count());
        self.start.chars().zip(pattern.chars()).all(is_same)
            && (other <= own || self.is_shortened)
            && (other >= own || is_prefix && other >= shortest_denial(&self.start))
    }
}

/// A resource with all its names.
#[derive(Clone, Debug)]
pub struct ResourceNames<'a> {
    /// The name of the topic, the group or the transactional id.
    pub name: &'a str,
    /// The name that a user gave the queue or the stream, or the former name of a topic. The
    /// groups of different streams can have one derived name.
    pub aliases: Vec<String>,
    /// Whether `name` has reached its limit, so that the aliases can lack their ends.
    pub is_shortened: bool,
    /// What the name of a deleted queue can have been. Only denials use this.
    pub outlines: Vec<Outline>,
    /// The topic whose dead letters this one has. A denial of `Read` on it applies here too.
    pub source: Option<Box<ResourceNames<'a>>>,
}

impl<'a> ResourceNames<'a> {
    /// Returns a resource with one name.
    pub fn new(name: &'a str) -> Self {
        Self {
            name,
            aliases: Vec::new(),
            is_shortened: false,
            outlines: Vec::new(),
            source: None,
        }
    }
}

/// Returns whether a name or a prefix can belong only to a queue or a stream, and not to a topic,
/// an exchange or a value.
pub fn is_alias(name: &str) -> bool {
    shortest_grant(name).is_some()
}

/// Returns the length of the shortest pattern that allows something through an alias. A shorter one
/// can be meant for other resources: `shop*` for some topics, and not for the vhost `shop`.
pub(crate) fn shortest_grant(alias: &str) -> Option<usize> {
    let is_of_topic = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let first = alias.bytes().position(|it| !is_of_topic(it))?;
    (!is_reserved(alias)).then_some(first + 1)
}

/// Returns the same for a denial, which must only name a vhost in full.
pub(crate) fn shortest_denial(alias: &str) -> usize {
    shortest_grant(alias)
        .filter(|it| alias.as_bytes()[it - 1] == b'/')
        .unwrap_or(0)
}
