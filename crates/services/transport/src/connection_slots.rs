//! The limit for the connections of a listener.

use quipu_model::Holder;

use crate::{
    client_budgets::{ClientBudget, ClientBudgets},
    shares::{Lease, Shares},
};

/// The connections that a listener accepts. A holder gets at most as many as it leaves free, so a
/// client that leaks connections does not lock out the others.
#[derive(Debug)]
pub struct ConnectionSlots(Shares);

/// A slot for one connection. Dropping it frees the slot.
#[derive(Debug)]
pub struct ConnectionSlot {
    _lease: Lease,
}

impl ConnectionSlots {
    /// Creates slots for at most `max` connections, and lists them among the budgets.
    pub fn new(max: usize, budgets: &ClientBudgets) -> Self {
        Self(budgets.add(ClientBudget::Connections, max))
    }

    /// Returns a slot for a client, or `None` if its holder has no room.
    pub fn take(&self, holder: Holder) -> Option<ConnectionSlot> {
        let _lease = self.0.of(holder).try_take(1)?;
        Some(ConnectionSlot { _lease })
    }
}

#[cfg(test)]
mod tests {
    use quipu_model::acl::Principal;

    use super::*;

    #[test]
    fn a_user_gets_half_of_the_connections_from_all_its_addresses_and_is_named() {
        let budgets = ClientBudgets::default();
        let slots = ConnectionSlots::new(10, &budgets);
        let of_user = |host: u8| Holder::of(&Principal::admin(), [10, 0, 0, host].into());
        let held = Vec::from_iter((0..10).filter_map(|host| slots.take(of_user(host))));
        assert_eq!(held.len(), 5);
        let usage = &budgets.fullest()[&ClientBudget::Connections];
        assert_eq!(usage.ratio(), 1.0);
        assert_eq!(usage.largest, Some((of_user(0), 5)));
        let of_address = |host: u8| slots.take(Holder::at([10, 0, 0, host].into()));
        let others = Vec::from_iter((0..10).filter_map(of_address));
        assert_eq!(others.len(), 5, "all slots are in use");
        drop(held);
        assert!(slots.take(of_user(0)).is_some());
    }
}
