//! The binding keys of a topic exchange, as a tree of their words.

use std::collections::HashMap;

#[derive(Debug, Default)]
pub(crate) struct Patterns {
    children: HashMap<Box<str>, Self>,
    /// The key that ends here.
    key: Option<Box<str>>,
    /// Whether the word of this node is `#`, which matches any number of words.
    repeats: bool,
}

/// An empty key has no words, not one empty word.
fn words(key: &str) -> impl Iterator<Item = &str> {
    key.split('.').filter(move |_| !key.is_empty())
}

impl Patterns {
    pub(crate) fn insert(&mut self, key: &str) {
        let last = words(key).fold(self, |node, word| {
            node.children.entry(word.into()).or_insert_with(|| Self {
                repeats: word == "#",
                ..Self::default()
            })
        });
        last.key = Some(key.into());
    }

    pub(crate) fn remove(&mut self, key: &str) {
        self.remove_words(&words(key).collect::<Vec<_>>());
    }

    /// Returns whether the node has become empty.
    fn remove_words(&mut self, words: &[&str]) -> bool {
        match words.split_first() {
            None => self.key = None,
            Some((word, rest)) => {
                if self
                    .children
                    .get_mut(*word)
                    .is_some_and(|it| it.remove_words(rest))
                {
                    self.children.remove(*word);
                }
            }
        }
        self.key.is_none() && self.children.is_empty()
    }

    /// Returns the binding keys that match a routing key. All paths advance together, so keys with
    /// many `#` take no exponential time.
    pub(crate) fn matching(&self, routing_key: &str) -> impl Iterator<Item = &str> {
        let (mut nodes, mut next) = (Vec::new(), Vec::new());
        self.enter(&mut nodes);
        for word in words(routing_key) {
            for node in nodes.drain(..) {
                let children = [word, "*"].map(|it| node.children.get(it));
                for reached in children
                    .into_iter()
                    .flatten()
                    .chain(node.repeats.then_some(node))
                {
                    reached.enter(&mut next);
                }
            }
            next.sort_unstable_by_key(|it| std::ptr::from_ref(*it));
            next.dedup_by(|a, b| std::ptr::eq(*a, *b));
            std::mem::swap(&mut nodes, &mut next);
        }
        nodes.into_iter().filter_map(|it| it.key.as_deref())
    }

    /// Adds the node, and those that follow it without a word.
    fn enter<'a>(&'a self, nodes: &mut Vec<&'a Self>) {
        nodes.extend(std::iter::successors(Some(self), |it| it.children.get("#")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(pattern: &[&str], key: &[&str]) -> bool {
        match (pattern.split_first(), key.split_first()) {
            (None, first) => first.is_none(),
            (Some((&"#", rest)), _) => {
                (0..=key.len()).any(|skipped| matches(rest, &key[skipped..]))
            }
            (Some((word, rest)), Some((first, others))) => {
                (*word == "*" || word == first) && matches(rest, others)
            }
            (Some(_), None) => false,
        }
    }

    fn all_keys(alphabet: &[&str]) -> Vec<String> {
        let mut keys: Vec<_> = alphabet.iter().map(|it| it.to_string()).collect();
        for _ in 0..3 {
            keys.extend(
                keys.clone()
                    .iter()
                    .flat_map(|key| alphabet.iter().map(move |it| format!("{key}.{it}"))),
            );
        }
        keys.sort();
        keys.dedup();
        keys
    }

    #[test]
    fn the_tree_agrees_with_the_definition_for_all_short_keys() {
        let (mut tree, patterns) = (Patterns::default(), all_keys(&["a", "*", "#", ""]));
        patterns.iter().for_each(|it| tree.insert(it));
        for key in all_keys(&["a", "b", ""]) {
            let mut found: Vec<_> = tree.matching(&key).collect();
            found.sort_unstable();
            let key: Vec<_> = words(&key).collect();
            let expected = patterns
                .iter()
                .filter(|it| matches(&words(it).collect::<Vec<_>>(), &key));
            assert_eq!(found, expected.collect::<Vec<_>>(), "{key:?}");
        }
        patterns.iter().for_each(|it| tree.remove(it));
        assert!(tree.children.is_empty() && tree.key.is_none());
    }
}
