//! The health of the cluster. `quipu cluster status`, `/readyz` and the metrics use the same
//! checks.
//!
//! Each node checks itself, its replicas and the partitions that it leads ([`node::check_node`]).
//! The node that a client asks collects the reports of all members. It adds the problems that no
//! single member can detect ([`check_cluster`]): members that do not respond, and partitions
//! without a leader. The same reports show what the cluster survives ([`check_resilience`]).

mod budgets;
mod catch_up_metrics;
mod checker;
mod cluster;
mod cut_off;
mod metrics;
mod node;
mod problems;
mod report;
mod resilience;
mod service;
mod slowness;

pub use budgets::Budgets;
pub use checker::HealthChecker;
pub use cluster::check_cluster;
pub use cut_off::{cut_off_reason, dismissal, stays_cut_off};
pub use metrics::HealthMetrics;
pub use node::{most_severe_problem, not_ready_reason};
pub use report::{ClusterHealth, HealthProblem, ProblemKind};
pub use resilience::{check_resilience, wait_until_caught_up};
pub use service::HealthService;
