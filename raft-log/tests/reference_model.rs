//! Random steps without faults, compared with a simple model, also on the real file system.

use crate::harness::{Op, Step, check_recovery, dir, options, run};
use proptest::prelude::*;
use raft_log::OsFiles;
use raft_log_sim::{Keep, SimDisk};

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        1 => any::<u8>().prop_map(Op::Metadata),
        1 => (0u64..6).prop_map(Op::Truncate),
        4 => (0usize..2000, prop::bool::weighted(0.2))
            .prop_map(|(bytes, new_term)| Op::Append { bytes, new_term }),
    ]
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        8 => prop::collection::vec(op(), 0..6).prop_map(Step::Commit),
        1 => (0u64..9).prop_map(Step::Compact),
        1 => Just(Step::UpdateWatermark),
        1 => Just(Step::Reopen),
        1 => Just(Step::Drop),
        1 => (0u64..6).prop_map(Step::Snapshot),
        1 => (0u64..4, prop::collection::vec(op(), 0..3)).prop_map(|(ahead, ops)| Step::Install(ahead, ops)),
    ];
    prop::collection::vec(step, 0..40)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(100) })]

    /// The log equals the model at the end, and after a power failure.
    #[test]
    fn log_matches_the_model_on_the_simulated_disk(steps in steps(), seed in any::<u64>()) {
        let disk = SimDisk::new();
        let history = run(&disk, &dir(), &options(), &steps, false);
        prop_assert_eq!(&history.error, &None);
        disk.restart(Keep::Random(seed));
        let checked = check_recovery(&disk, &dir(), &options(), &history);
        prop_assert_eq!(checked, Ok(None), "nothing was under way, so nothing is trimmed");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(8) })]

    #[test]
    fn log_matches_the_model_on_real_files(steps in steps()) {
        let temporary = tempfile::tempdir().unwrap();
        let mut options = options();
        options.advanced.background = true;
        let history = run(&OsFiles, temporary.path(), &options, &steps, true);
        prop_assert_eq!(&history.error, &None);
        let checked = check_recovery(&OsFiles, temporary.path(), &options, &history);
        prop_assert_eq!(checked, Ok(None));
    }
}
