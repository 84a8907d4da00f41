//! Runs the reference architectures, and kills their parts while input keeps arriving.
//!
//! The role `check` of each example compares its effects with the log. `System::finish` runs it,
//! and also compares the log with the input that the brokers have acknowledged.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "the tests examine real processes from outside"
)]

mod system;

use std::process::{Command, Stdio};

use crate::system::{EXAMPLES, System, example};

#[tokio::test]
async fn orders_are_charged_and_shipped_once() {
    let mut system = System::start("orders", &["inventory", "payment", "warehouse"], "shop");
    system.wait_for("inventory", "SoldOut").await;
    system.wait_for("warehouse", "shipped").await;
    system.crash_broker();
    system.crash_in_transaction("inventory").await;
    system.crash_after("payment", "charged").await;
    system.crash_after("warehouse", "shipped").await;
    // The restarted inventory must still know that the looms are sold.
    system.wait_for("inventory", "SoldOut").await;
    let report = system.finish().await;
    assert!(report.contains("Loom: 2 of 3 shipped, $500"), "{report}");
}

#[tokio::test]
async fn notifications_arrive_once_on_each_preferred_channel() {
    let services = ["router", "email", "push", "gateway", "browser"];
    let mut system = System::start("notifications", &services, "app");
    for role in ["email", "push", "browser"] {
        system.wait_for(role, "notification").await;
    }
    system.crash_broker();
    system.crash_in_transaction("router").await;
    system.crash_after("email", "notification").await;
    system.crash_after("push", "notification").await;
    system.crash_after("browser", "notification").await;
    system.wait_for("browser", "notification").await;
    system.crash("gateway");
    system.wait_for("browser", "notification").await;
    system.finish().await;
}

#[tokio::test]
async fn files_and_totals_contain_each_sale_once() {
    let services = ["aggregator", "dashboard", "exporter", "reporter"];
    let mut system = System::start("pipeline", &services, "checkout");
    system.wait_for("dashboard", "$").await;
    system.wait_for("reporter", "$").await;
    system.crash_broker();
    system.crash_in_transaction("aggregator").await;
    system.crash("exporter");
    system.crash_after("dashboard", "$").await;
    system.crash_after("reporter", "$").await;
    system.crash_after("exporter", "exported").await;
    system.wait_for("exporter", "exported").await;
    system.finish().await;
}

#[tokio::test]
async fn trips_are_booked_completely_or_not_at_all() {
    let services = ["orchestrator", "timer", "flight", "hotel", "card"];
    let mut system = System::start("saga", &services, "traveller");
    system.wait_for("timer", "due").await;
    system.wait_for("card", "Booked").await;
    system.crash_broker();
    system.crash_in_transaction("orchestrator").await;
    system.crash_after("card", "Booked").await;
    system.crash_after("flight", "Cancelled").await;
    system.crash_after("timer", "due").await;
    system.wait_for("hotel", "Blocked").await;
    system.wait_for("orchestrator", "Confirmed").await;
    system.finish().await;
}

#[test]
fn each_example_runs_with_one_command() {
    let runs = EXAMPLES.map(|name| {
        let mut command = Command::new(example(name));
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().unwrap()
    });
    let outputs = runs.map(|run| run.wait_with_output().unwrap());
    let reports = ["7 orders", "6 notifications", "600 sales", "4 trips"];
    for (output, report) in outputs.iter().zip(reports) {
        let trace = String::from_utf8_lossy(&output.stdout);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{trace}{errors}");
        let mut checks = trace.lines().filter(|line| line.starts_with("check"));
        assert!(checks.any(|line| line.contains(report)), "{trace}");
    }
}
