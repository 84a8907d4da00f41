//! Shares a limited resource of a node among the users, or the addresses of clients without one.
//!
//! The rule is that of each [`Budget`]: a holder may have as much as it leaves free. The largest
//! holder thus stops first, and the others find room. A holder without anything may always take its
//! turn, so no request is too large and none starves.

use std::{collections::VecDeque, sync::Arc};

use parking_lot::Mutex;
use quipu_model::{
    Holder,
    budget::{Budget, BudgetUse, Share},
};
use tokio::sync::oneshot;

/// A holder may have this multiple of what is free.
const MULTIPLE: usize = 1;

/// The shares of all holders in one resource. Clones refer to the same resource.
#[derive(Clone, Debug)]
pub struct Shares(Arc<Resource>);

#[derive(Debug)]
struct Resource {
    budget: Budget<Holder>,
    /// Each holder that waits has one line. The lock also orders all changes of the budget.
    lines: Mutex<Vec<Line>>,
}

#[derive(Debug)]
struct Line {
    holder: HolderShare,
    waiting: VecDeque<Waiter>,
}

#[derive(Debug)]
struct Waiter {
    amount: usize,
    admitted: oneshot::Sender<Lease>,
}

impl Shares {
    pub fn new(total: usize) -> Self {
        Self(Arc::new(Resource {
            budget: Budget::new(total),
            lines: Mutex::default(),
        }))
    }

    pub fn of(&self, holder: Holder) -> HolderShare {
        HolderShare {
            all: self.clone(),
            empty: self.0.budget.share(holder),
        }
    }

    pub fn total(&self) -> usize {
        self.0.budget.max_bytes()
    }

    pub fn usage(&self) -> BudgetUse<Holder> {
        self.0.budget.usage(MULTIPLE)
    }
}

/// The share of one holder. Clones refer to the same share.
#[derive(Debug)]
pub struct HolderShare {
    all: Shares,
    empty: Share,
}

impl Clone for HolderShare {
    fn clone(&self) -> Self {
        Self {
            all: self.all.clone(),
            empty: self.empty.another(),
        }
    }
}

impl HolderShare {
    /// Returns the size of the whole resource.
    pub fn total(&self) -> usize {
        self.all.total()
    }

    /// Returns the amount that the holder can add now.
    pub fn room(&self) -> usize {
        self.empty.room(MULTIPLE)
    }

    /// Returns the amount that the holder has.
    pub fn held(&self) -> usize {
        self.empty.held()
    }

    /// Returns whether the holder has more than it leaves free, as it can after others have come.
    pub fn is_exceeded(&self) -> bool {
        self.held() > self.total().saturating_sub(self.all.0.budget.used_bytes())
    }

    /// Returns whether the holder could take an amount now, unless it is waiting for another one.
    pub fn fits(&self, amount: usize) -> bool {
        let (held, budget) = (self.empty.held(), &self.all.0.budget);
        let free = budget.max_bytes().saturating_sub(budget.used_bytes());
        // Of an odd number of connections, the holder gets the larger half.
        held == 0 || amount <= self.room() || (amount == 1 && held < free)
    }

    /// Counts an amount that is in use already.
    pub fn count(&self, amount: usize) -> Lease {
        let mut lease = Lease {
            all: self.all.clone(),
            share: self.empty.another(),
        };
        lease.share.set(amount);
        lease
    }

    /// Takes an amount, or returns `None` if the holder or the resource has no room for it.
    pub fn try_take(&self, amount: usize) -> Option<Lease> {
        let Resource { budget, lines } = &*self.all.0;
        let _ordered = lines.lock();
        let is_free = budget.used_bytes().saturating_add(amount) <= budget.max_bytes();
        (is_free && self.fits(amount)).then(|| self.count(amount))
    }

    /// Waits behind the earlier requests of the holder until it has room, and takes the amount.
    /// Many holders together can exceed the total, so the caller needs a limit of its own.
    pub async fn take(&self, amount: usize) -> Lease {
        let turn = {
            let mut lines = self.all.0.lines.lock();
            let is_own = |it: &Line| it.holder.empty.has_same_holder(&self.empty);
            let place = match lines.iter().position(is_own) {
                Some(place) => place,
                None if self.fits(amount) => return self.count(amount),
                None => {
                    let (holder, waiting) = (self.clone(), VecDeque::new());
                    lines.push(Line { holder, waiting });
                    lines.len() - 1
                }
            };
            let (admitted, turn) = oneshot::channel();
            lines[place].waiting.push_back(Waiter { amount, admitted });
            turn
        };
        // A large request at the head of the line may have been given up.
        self.all.change(|| ());
        // A line drops a waiter only after its receiver has been dropped.
        turn.await.unwrap_or_else(|_| self.count(amount))
    }
}

impl Shares {
    /// Runs a change of the budget, and admits the requests for which there is room afterwards.
    fn change(&self, change: impl FnOnce()) {
        let mut admitted = Vec::new();
        let mut lines = self.0.lines.lock();
        change();
        lines.retain_mut(|Line { holder, waiting }| {
            let may_leave = |it: &mut Waiter| it.admitted.is_closed() || holder.fits(it.amount);
            while waiting.front_mut().is_some_and(may_leave)
                && let Some(first) = waiting.pop_front()
            {
                if !first.admitted.is_closed() {
                    admitted.push((first.admitted, holder.count(first.amount)));
                }
            }
            !waiting.is_empty()
        });
        // A lease that nobody receives is dropped, and that needs the lock.
        drop(lines);
        for (sender, lease) in admitted {
            drop(sender.send(lease));
        }
    }
}

/// An amount that a holder has. Dropping it returns the amount.
#[derive(Debug)]
pub struct Lease {
    all: Shares,
    share: Share,
}

impl Lease {
    pub fn amount(&self) -> usize {
        self.share.bytes()
    }

    /// Changes the amount, even if the holder has no room.
    pub fn set(&mut self, amount: usize) {
        self.all.change(|| self.share.set(amount));
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn of(shares: &Shares, host: u8) -> HolderShare {
        shares.of(Holder::at([10, 0, 0, host].into()))
    }

    #[test]
    fn each_greedy_holder_leaves_room_for_the_next_one() {
        let (shares, mut held) = (Shares::new(64), Vec::new());
        for (host, expected) in [(1, 32), (2, 16), (3, 8)] {
            let taken = Vec::from_iter(std::iter::from_fn(|| of(&shares, host).try_take(1)));
            assert_eq!(taken.len(), expected);
            held.push(taken);
        }
        let largest = Holder::at([10, 0, 0, 1].into());
        assert_eq!(shares.usage().largest, Some((largest, 32)));
        assert!(of(&shares, 4).try_take(9).is_none());
        drop(held);
        assert!(of(&shares, 1).try_take(64).is_some());
    }

    #[test]
    fn only_the_largest_holder_waits_and_its_requests_keep_their_order() {
        let shares = Shares::new(100);
        let (large, small) = (of(&shares, 1), of(&shares, 2));
        let held = large.take(45).now_or_never().unwrap();
        let (mut first, mut second) = (Box::pin(large.take(1000)), Box::pin(large.take(1)));
        assert!((&mut first).now_or_never().is_none());
        assert!((&mut second).now_or_never().is_none());
        assert!(small.take(20).now_or_never().is_some());
        drop(held);
        let whole = first.now_or_never().unwrap();
        assert!((&mut second).now_or_never().is_none());
        drop(whole);
        assert!(second.now_or_never().is_some());
        assert_eq!(shares.usage().used_bytes, 0);
    }

    #[test]
    fn a_request_that_is_given_up_holds_up_no_later_one() {
        let shares = Shares::new(100);
        let holder = of(&shares, 1);
        let _held = holder.count(10);
        assert!(holder.take(90).now_or_never().is_none());
        assert!(holder.take(1).now_or_never().is_some());
        assert_eq!(shares.usage().used_bytes, 10);
    }
}
