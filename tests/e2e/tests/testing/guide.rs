//! Runs the code of `docs/rust-client.md`.

mod shop;

#[test]
fn guide_shows_the_tested_code() {
    let page = include_str!("../../../../docs/rust-client.md");
    let blocks = page.split("```rust\n").skip(1);
    let blocks: Vec<_> = blocks.filter_map(|it| it.split("```").next()).collect();
    let (shown, tested) = (blocks.join("\n"), include_str!("guide/shop.rs"));
    let difference = shown.lines().zip(tested.lines()).find(|(a, b)| a != b);
    assert!(
        shown == tested,
        "change the guide and shop.rs together: {difference:?}"
    );
}
