//! Confirmation of commands that delete or discard data.

use std::io::{IsTerminal, Write, stdin};

use anyhow::{Result, ensure};
use clap::Args;
use quipu_client::{Applied, Change, Client, ErrorReason, Plan};

use crate::{connect::ConnectArgs, table::escape, terminal::stdout};

/// Names the cluster before a command deletes something, if a profile has selected it. Neither the
/// command line nor the variables need to show that.
pub(crate) fn name_cluster() {
    if let Some(connect) = ConnectArgs::connected().filter(|it| it.profile.is_some()) {
        eprintln!("cluster: {}", connect.cluster_name());
    }
}

/// Returns a plan as lines for a terminal.
pub(crate) fn lines(plan: &Plan) -> String {
    let lines = plan.details().iter().chain(plan.losses());
    let lines = lines.map(|line| format!("\n  {}", escape(line)));
    escape(plan.effect()) + &String::from_iter(lines)
}

fn is_unconfirmed(error: &quipu_client::Error) -> bool {
    error.is(ErrorReason::ConfirmationRequired)
}

#[derive(Debug, Args)]
pub(crate) struct ConfirmArgs {
    /// Do not ask for confirmation. Without a terminal, the command never asks
    #[arg(long, short)]
    yes: bool,
}

impl ConfirmArgs {
    fn asks(&self) -> bool {
        !self.yes && stdin().is_terminal()
    }

    /// Fails unless a person or `--yes` can confirm a deletion that reaches far.
    pub(crate) fn require_answer(&self) -> Result<()> {
        ensure!(
            self.yes || stdin().is_terminal(),
            "nothing was changed: add --yes to confirm this"
        );
        Ok(())
    }

    /// Shows a plan and asks, if it has a loss and standard input is a terminal.
    pub(crate) fn ask_for(&self, plan: &Plan) -> Result<()> {
        if plan.losses().is_empty() {
            name_cluster();
            return Ok(());
        }
        self.ask(&format!("{}\nGo on?", lines(plan)))
    }

    /// After `--yes`, nobody has seen figures that new records could outdate.
    pub(crate) fn widened(&self, change: Change) -> Change {
        match self.yes {
            true => change.with_new_records(),
            false => change,
        }
    }

    /// Makes a change whose command names its effect, so that a script needs no confirmation.
    pub(crate) async fn apply(&self, client: &Client, mut change: Change) -> Result<Applied> {
        loop {
            if !self.asks() {
                change = change.with_new_records();
            }
            let plan = client.plans().prepare(&change).await?;
            self.ask_for(&plan)?;
            match client.plans().apply(&plan).await {
                Err(error) if is_unconfirmed(&error) && self.asks() => {
                    eprintln!("nothing was changed, because the plan is outdated");
                    change = change.with_new_records();
                }
                applied => return Ok(applied?),
            }
        }
    }

    /// Asks for confirmation if standard input is a terminal. Connect first, so that the question
    /// names the cluster.
    ///
    /// # Errors
    /// Returns an error if the answer is not yes.
    pub(crate) fn ask(&self, question: &str) -> Result<()> {
        if !self.asks() {
            name_cluster();
            return Ok(());
        }
        if let Some(connect) = ConnectArgs::connected() {
            eprintln!("cluster: {}", connect.cluster_name());
        }
        eprint!("{question} [y/N] ");
        let mut answer = String::new();
        stdin().read_line(&mut answer)?;
        let is_yes = matches!(answer.trim().to_lowercase().as_str(), "y" | "yes");
        ensure!(is_yes, "not confirmed: nothing was changed");
        Ok(())
    }
}

/// The confirmation of a plan that the command has printed. A script must give it too.
#[derive(Debug, Args)]
pub(crate) struct ApproveArgs {
    /// Do not ask for confirmation if records can be lost. Without a terminal, this is required
    /// then
    #[arg(long, short)]
    yes: bool,
    /// Print what would happen, and change nothing
    #[arg(long, conflicts_with = "yes")]
    pub(crate) dry_run: bool,
}

impl ApproveArgs {
    /// Returns whether the command line has the confirmation.
    pub(crate) fn is_given(&self) -> bool {
        self.yes
    }

    /// Returns the confirmation of an option that names its loss.
    pub(crate) fn named(&self) -> ConfirmArgs {
        ConfirmArgs { yes: self.yes }
    }

    /// Makes a change by its own `request`, unless the broker finds that it has a loss. Then its
    /// plan needs a confirmation. Returns `false` after a dry run.
    pub(crate) async fn guard<T>(
        &self,
        client: &Client,
        change: Change,
        request: impl Future<Output = quipu_client::Result<T>>,
    ) -> Result<bool> {
        if self.dry_run {
            let plan = client.plans().prepare(&change).await?;
            writeln!(stdout(), "would {}", lines(&plan))?;
            return Ok(false);
        }
        match request.await {
            Err(error) if is_unconfirmed(&error) => {}
            done => return done.map(|_| true).map_err(Into::into),
        }
        let plan = client.plans().prepare(&change).await?;
        if !plan.losses().is_empty() {
            eprintln!("{}", lines(&plan));
            self.ask("Go on?")?;
        }
        client.plans().apply(&plan).await?;
        Ok(true)
    }

    pub(crate) fn ask(&self, question: &str) -> Result<()> {
        let confirm = self.named();
        confirm.require_answer()?;
        confirm.ask(question)
    }
}

/// The options of a command that names its loss, so that a script needs no confirmation.
#[derive(Debug, Args)]
pub(crate) struct PlanArgs {
    /// Print what would be lost, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

impl PlanArgs {
    /// Like [`ConfirmArgs::apply`]. Returns `None` after a dry run.
    pub(crate) async fn apply(&self, client: &Client, change: Change) -> Result<Option<Applied>> {
        if self.dry_run {
            let plan = client.plans().prepare(&change).await?;
            writeln!(stdout(), "would {}", lines(&plan))?;
            return Ok(None);
        }
        self.confirm.apply(client, change).await.map(Some)
    }
}
