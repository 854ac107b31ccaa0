//! Large values that leave the memory.

use super::*;

/// Otherwise, a command would wait for the disk once for each of a thousand values.
#[test]
fn evicted_values_of_all_transaction_conditions_are_listed_at_once() {
    let mut node = Node::new();
    node.apply((0..50).map(|key| put(key, 700)));
    node.checkpoint().unwrap();
    let conditions = vec![Condition::new(
        query_all_keys().keys,
        Relation::Greater,
        Field::Value("".into()),
    )];
    let transaction = Transaction {
        conditions,
        ..Transaction::default()
    };
    assert_eq!(
        node.store
            .evicted_items_read_by(&command(Operation::Transaction(transaction)))
            .len(),
        50
    );
}

#[test]
fn only_the_newest_large_values_stay_in_memory() {
    let mut node = Node::new();
    node.apply([put(1, 550), put(2, 10), put(3, 550), put(0, 550)]);
    node.checkpoint().unwrap();
    for _ in 0..2 {
        let (_, evicted) = read_skipping_evicted(|fetch| {
            node.store
                .query_with_fetch(&query_all_keys(), usize::MAX, fetch)
        });
        let keys: Vec<_> = evicted.iter().map(Item::key).collect();
        assert_eq!(keys, [b"k0001", b"k0003"]);
        node = node.restart(Keep::Nothing).unwrap();
    }
}
