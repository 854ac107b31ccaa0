//! Compares the reduced search with one that visits every state.

use std::collections::HashSet;

use crate::explore::explore;
use crate::scenarios::Scenario;
use crate::world::{Reduction, State, World};

/// Returns whether both searches check the same things.
///
/// Exchanging nodes must lead exactly to the representatives of all states. With all reductions,
/// the search must still look at everything that the safety properties look at in any state. It may
/// look at slightly more, because responses can arrive at any time there. This is printed, and is
/// not an error.
pub fn reductions_miss_nothing(scenario: &Scenario) -> bool {
    let (mut world, start) = scenario.world();
    let start = world.reduce(Reduction::Off, &start);
    let every = reachable_states(&mut world, start);

    world.reduction = Reduction::SymmetryOnly;
    let exchanged = reachable_states(&mut world, start);
    let quotient: HashSet<State> = (every.iter())
        .map(|state| world.representative(*state))
        .collect();
    let same_states = quotient == exchanged;
    let seen = safety_views(&world, &every, true);

    let (mut world, start) = scenario.world();
    let reduced = reachable_states(&mut world, start);
    let missed = seen
        .difference(&safety_views(&world, &reduced, true))
        .count();
    let additional = safety_views(&world, &reduced, false)
        .difference(&seen)
        .count();

    println!("{}: {}", scenario.name, scenario.description);
    println!("   {}", crate::describe::bounds(&scenario.bounds));
    println!(
        "   {} states; {} with nodes exchanged: {}",
        every.len(),
        exchanged.len(),
        if same_states {
            "just their representatives"
        } else {
            "NOT THE REPRESENTATIVES"
        }
    );
    println!(
        "   {} with all reductions; {} sights, {missed} of them missed, {additional} additional",
        reduced.len(),
        seen.len(),
    );

    same_states && missed == 0
}

/// Visits all states. None may violate a property.
fn reachable_states(world: &mut World, start: State) -> HashSet<State> {
    let mut states = HashSet::new();
    let explored = explore(world, start, usize::MAX, &mut |state| {
        states.insert(state);
    });

    assert!(
        explored.is_complete,
        "{:?}",
        explored.violation.map(|broken| broken.description)
    );
    states
}

fn safety_views(world: &World, states: &HashSet<State>, stepped_down: bool) -> HashSet<u64> {
    let each = states.iter();
    each.flat_map(|state| world.safety_views(state, stepped_down))
        .collect()
}
