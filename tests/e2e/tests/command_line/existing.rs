//! Tests `--if-not-exists`.

use std::fs;

use anyhow::Result;

use super::shell::Shell;

#[test]
fn a_repeated_creation_succeeds_and_changes_nothing() -> Result<()> {
    let mut shell = Shell::new()?;
    let broker = shell.start_secure()?;
    shell.export("QUIPU_BROKER", broker.grpc());
    shell.export("QUIPU_CERTS_DIR", "secure/certs/users/admin");
    let push = format!("push create t --group hook --url http://{}/", broker.http());
    let profile = format!("profile create p --broker {} --user ", broker.grpc());
    // Each command has a place for a number, which differs in the second run.
    let commands = [
        "topic create t --partitions 1 --config retention.ms=30d --config quipu.team=a",
        "queue create q --max-attempts #",
        &format!("{push}#"),
        "schedule create t v --name n --cron 0~#~1~1~*",
        "user create ada --role r#",
        "user access-key ada",
        "acl allow ada --read --topic t",
        "acl deny ada --write --topic t",
        "amqp add-vhost shop",
        "cert init ca",
        "cert node ca host --valid-for #d",
        "cert user ca ada --valid-for #d",
        &format!("{profile}u#"),
    ];
    let mut states = Vec::new();
    for number in ["1", "2"] {
        for command in commands {
            shell.ok(&format!("{} --if-not-exists", command.replace('#', number)))?;
        }
        let views = [
            "cluster history",
            "schedule list t",
            "cert show ca",
            "profile list",
        ];
        let views: Result<Vec<_>> = views.into_iter().map(|it| shell.ok(it)).collect();
        states.push((views?, fs::read(shell.path("ca/ca.crt"))?));
    }
    assert_eq!(states[0].0, states[1].0);
    assert_eq!(states[0].1, states[1].1);
    shell.prints("queue describe q --json", r#"count.limit":"1""#)?;

    let on_queue = format!(
        "push create q --url http://{}/ --if-not-exists",
        broker.http()
    );
    shell.refuses(&on_queue, "is not a subscription")?;
    assert!(!shell.ok("push list --json")?.contains(r#""topic":"q""#));

    shell.refuses("topic create t", "already exists")?;
    shell.refuses("user create ada", "already")?;
    for (option, difference) in [
        ("--partitions 2", "1 partition(s) instead of 2"),
        ("--replication-factor 3", "1 replica(s) instead of 3"),
        ("--config retention.ms=-1", "=2592000000 instead of -1"),
        ("--config quipu.purpose=b", "quipu.purpose"),
    ] {
        let line = format!("topic create t --if-not-exists {option}");
        shell.refuses(&line, difference)?;
    }
    shell.prints("topic create t --if-not-exists --json", r#""partitions":1"#)?;
    shell.refuses("schedule create t v --delay 1d --if-not-exists", "--cron")
}
