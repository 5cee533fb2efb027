//go:build planted

package sim

// plantedBug is a deliberate bug, and the way in which the tests must notice it. It has either a profile or a test.
type plantedBug struct {
	// name is the argument of a switch.
	name string
	// profile is the profile of the simulator under which at least 5 % of the seeds find the bug.
	profile string
	// test is a directed test that fails with the bug, as "directory.TestName". It is for bugs that seeds find too
	// rarely.
	test string
	// violation is a regular expression for the simulator's error, or for the output of the failed test.
	violation string
}

var plantedBugs = []plantedBug{
	// Replication, storage, cleaning and recovery.
	{name: "acknowledge before fsync", profile: "elections", violation: "durable on only"},
	{name: "serve above commit", profile: "elections", violation: "durable on only"},
	{name: "vote not saved", profile: "power-failures", violation: "are both leaders"},
	{name: "first election cancelled", profile: "slow-steady", violation: "no progress"},
	{name: "no catalog rollback", profile: "elections", violation: "malformed entry: a batch at offset"},
	{name: "stale checkpoint", profile: "elections", violation: "malformed entry: checkpoint"},
	{name: "uncommitted backup", profile: "elections", violation: "backup: it ends at"},
	{name: "hash chain lost at install", profile: "lost-disks", violation: "another node has committed"},
	{name: "old incarnation", profile: "lost-disks", violation: "has not recovered"},
	{name: "vote while blank", profile: "lost-disks", violation: "has not recovered"},
	{name: "empty directory proves a new cluster", profile: "lost-disks", violation: "keeps serving a new cluster"},
	{name: "boundary term lost", profile: "lost-disks", violation: "when getting the last term"},
	{name: "list lost at snapshot", profile: "lost-disks", violation: "is a member, but"},
	{name: "membership at append", profile: "lost-disks", violation: "has not recovered"},
	{name: "removed node joins", profile: "membership", violation: "is a member, but"},
	{name: "second voter alone", profile: "membership", violation: "has 2 voters"},
	{name: "grown server stays solo", profile: "membership", violation: "has not recovered"},
	{name: "one wrong clock", profile: "wrong-clocks", violation: "has expired after"},
	{name: "uncommitted value kills", profile: "cleaning", violation: `node \d is missing`},
	{name: "tombstone goes early", profile: "cleaning", violation: `node \d is missing`},
	{name: "deadline ignored", profile: "cleaning", violation: "still has"},
	{name: "end not recovered", profile: "disaster", violation: `node \d is missing`},

	// Format levels.
	{name: "initial level not written", profile: "elections", violation: "although all initial voters support"},
	{name: "old member ignored", profile: "upgrades", violation: "has never supported"},
	{name: "old voter ignored", profile: "upgrades", violation: "has never supported"},
	{name: "level not saved first", profile: "upgrades", violation: "before it has saved that level"},

	// Standbys.
	{name: "standby votes", profile: "standbys", violation: "is a voter"},
	{name: "switch not finished", profile: "switches", violation: "has not recovered"},
	{name: "cleaning waits for a standby", profile: "standbys", violation: "cleaning still waits"},
	{name: "standby discards its log", profile: "standbys", violation: "had a complete log"},
	{name: "promotion beside a leader", profile: "standbys", violation: "beside its leader"},
	{name: "incomplete log promoted", profile: "standbys", violation: "although it was added after"},
	{name: "complete up to now", profile: "standbys", violation: "is said to be complete"},
	{name: "promotion keeps the cluster id", profile: "standbys", violation: "has the id of its old cluster"},
	{name: "promoted cluster keeps the prefix", profile: "lost-site", violation: "outside its folder|upload has not caught up"},
	{name: "mark ignored", profile: "lost-site", violation: "the old site"},
	{name: "drill writes the mark", profile: "lost-site", violation: "a drill changes"},

	// Imports.
	{name: "import during change", profile: "imports", violation: "is not importing|a batch at offset"},
	{name: "gap not reserved", profile: "imports", violation: "the append before it has succeeded"},
	{name: "import end ignored", profile: "imports", violation: "has expired after"},
	{name: "retention while importing", profile: "imports", violation: "has expired after .* Importing:true"},
	{name: "timestamps ignored", profile: "imports", violation: "have not expired"},

	// Package statelog, with the offsets of classic groups.
	{name: "read without read index", profile: "frozen-leaders", violation: "the offset of group"},
	{name: "read before commit", profile: "classic-lost-changes", violation: "the offset of group"},
	{name: "machine of an old term", profile: "classic-failover", violation: "the offset of group"},

	// The consumer protocol.
	{name: "target given at once", profile: "consumer-failover", violation: "two owners"},
	{name: "revocation not awaited", profile: "consumer-timeouts", violation: "two owners"},
	{name: "offered partition released", profile: "consumer-failover", violation: "two owners"},
	{name: "partitions not loaded", profile: "consumer-failover", violation: "two owners"},
	{name: "members not loaded", profile: "consumer-failover", violation: "live member .* is fenced"},
	{name: "session too short", profile: "consumer-timeouts", violation: "live member .* is fenced"},
	{name: "fenced member commits", profile: "consumer-timeouts", violation: "another one has taken"},
	{name: "new leader rebalances", profile: "consumer-failover", violation: "of the stable group change"},
	{name: "new topics ignored", profile: "consumer-failover", violation: "clients idle: false"},

	// Share groups. Their checks must also notice the bugs of package statelog.
	{name: "unread offsets dropped", profile: "share-failover", violation: "is lost"},
	{name: "gap ends too late", profile: "share-timeouts", violation: "is lost"},
	{name: "locks never expire", profile: "share-timeouts", violation: "clients idle: false"},
	{name: "queues not loaded", profile: "share-failover", violation: "was done before the request"},
	{name: "locks not inherited", profile: "share-failover", violation: "two holders"},
	{name: "renewal too short", profile: "share-timeouts", violation: "two holders"},
	{name: "acknowledgement not saved", profile: "share-failover", violation: "is not in the log"},
	{name: "results left out", profile: "share-failover", violation: "without its result"},
	{
		name:      "parked offsets not loaded",
		profile:   "share-failover",
		violation: "without its dead letter|is lost|not listed",
	},
	{name: "receipts not durable", profile: "share-failover", violation: "has a receipt"},
	{name: "delay ignored", profile: "share-timeouts", violation: "before the end of its delay"},
	{name: "redrive not saved", profile: "share-failover", violation: "without a new failure|is lost"},
	{name: "buried offsets not saved", profile: "share-failover", violation: "dead letter after a dead letter"},
	{name: "read without read index", profile: "share-failover", violation: "was done before the request"},
	{name: "read before commit", profile: "share-lost-changes", violation: "is lost"},
	{
		name:      "batches without their change",
		profile:   "share-failover",
		violation: "without its (result|acknowledgement)",
	},

	// Order by key.
	{name: "line in the wrong order", profile: "ordered-failover", violation: "before offset .* with the same key"},
	{name: "locked keys not read", profile: "ordered-failover", violation: "same key"},
	{name: "retry before the keys are read", profile: "ordered-failover", violation: "same key"},
	{name: "failed job frees its key", profile: "ordered-failover", violation: "the failed job at .* blocks"},
	{name: "redriven out of order", profile: "ordered-failover", violation: "same key"},

	// Scheduled records that fire early, in spite of a replacement, twice, or never.
	{name: "fired by one fast clock", profile: "schedule-clocks", violation: "fires .* early"},
	{name: "fired during its replacement", profile: "schedule-races", violation: "its id is undecided"},
	{name: "replacement overlooked", profile: "schedule-races", violation: "was overridden"},
	{name: "unconditional firing", profile: "schedule-failover", violation: "was overridden|its id has fired"},
	{name: "own tombstones skipped", profile: "schedule-races", violation: "its id has fired"},
	{name: "firing not atomic", profile: "schedule-races", violation: "without its tombstone|without firing it"},
	{name: "refused record dropped", profile: "schedule-races", violation: "never fires"},
	{name: "aborted replacement applied", profile: "schedule-races", violation: "uncommitted record|never fires"},

	// The order of the coordinator's steps, and the gathering of entries.
	{name: "response before commit", profile: "share-failover", violation: "is not in the log"},
	{name: "aborted jobs read", profile: "share-timeouts", violation: "delivers .* aborted"},
	{name: "offset of the shared batch", profile: "shared-entries", violation: "got offset"},

	// Transactions.
	{name: "late batch accepted", profile: "transaction-failover", violation: "outside of a transaction"},
	{name: "open records visible", profile: "transaction-failover", violation: "reader of committed records .* gets"},
	{name: "aborted records visible", profile: "transaction-failover", violation: "gets .* aborted"},
	{name: "checkpoint without aborts", profile: "transaction-failover", violation: "(gets|has) .* aborted"},
	{name: "range forgotten early", profile: "transaction-failover", violation: "are forgotten, but"},
	{name: "open record kills", profile: "transaction-failover", violation: `is missing ".*" at offset`},
	{name: "aborted record kills", profile: "transaction-failover", violation: `is missing ".*" at offset`},
	{name: "tombstone ages from append", profile: "transaction-restore", violation: "is missing .* committed"},
	{name: "later commit ignored", profile: "transaction-restore", violation: `is missing ".*" at offset`},
	{name: "transaction survives restore", profile: "transaction-restore", violation: "stops at"},
	{name: "abort needs free space", profile: "transaction-failover", violation: "does not time out"},
	{name: "producer survives restore", profile: "transaction-restore", violation: "a fenced producer"},
	{name: "epoch ignored", profile: "transaction-failover", violation: "a fenced producer"},
	{name: "commit without offsets", profile: "transaction-failover", violation: "without its offset"},
	{name: "offsets before commit", profile: "transaction-failover", violation: "but the commits have"},
	{name: "refused commit succeeds", profile: "transaction-failover", violation: "has succeeded, but"},
	{name: "timeout ignores election", profile: "transaction-failover", violation: "before its timeout"},
	{name: "timeout too late", profile: "transaction-failover", violation: "open after its timeout"},

	// Continuous backup and tiering.
	{name: "cleaning ignores upload", profile: "bucket-outages", violation: "had to wait for the upload"},
	{name: "uncommitted upload", profile: "bucket", violation: "was confirmed, but|is not committed"},
	{name: "gap without base backup", profile: "bucket-outages", violation: "was confirmed, but"},
	{name: "failed archived segment counts", profile: "bucket-outages", violation: "was confirmed, but"},
	{name: "deposed leader prunes", profile: "bucket-failover", violation: "after a listing in term"},
	{name: "base backup before window deleted", profile: "bucket-restore", violation: "inside the restore window"},
	{name: "forgotten batches restored", profile: "bucket-restore", violation: "restore .* gets .* aborted"},
	{name: "gap before objects are known", profile: "bucket-failover", violation: `node \d is missing`},
	{name: "cleaned before tiered is saved", profile: "bucket-restore", violation: "as tiered, but is missing"},
	{name: "tiered not copied", profile: "bucket-failover", violation: "as tiered, but is missing"},
	{name: "object forgotten at once", profile: "bucket-restore", violation: "which a restore before entry"},
	{name: "failed object counts", profile: "bucket-outages", violation: "is missing the live object"},
	{name: "aborted batches tiered", profile: "bucket-restore", violation: "gets .* aborted"},
	{name: "retention ignores objects", profile: "bucket-restore", violation: "has expired after"},

	// Direct topics.
	{name: "bundle not looked for", profile: "direct-mounts", violation: "has never reached the bucket"},
	{name: "bundle not checked after its upload", profile: "direct-volume", violation: "has never reached the bucket"},
	{name: "failed attempt counts", profile: "direct-slow", violation: "has never reached the bucket"},
	{name: "only the leader has the bundles", profile: "direct-mounts", violation: "can have seen the bucket"},
	{
		name:      "stub appended twice",
		profile:   "direct-topics",
		violation: `is at offset \d+ and at offset|malformed entry`,
	},
	{name: "missing bundle skipped", profile: "direct-topics", violation: "a reader is missing"},
	{name: "trimmed stub dropped", profile: "direct-topics", violation: `is missing|skips`},
	{name: "old generation accepted", profile: "direct-topics", violation: "too old for generation"},
	{
		name:      "floor at the first stub",
		test:      "replication/upload.TestFloorKeepsLateBundle",
		violation: "a live bundle was deleted",
	},
	{name: "restores need no bundles", profile: "direct-topics", violation: "is missing the bundle"},
	{name: "inherited bundles not copied", profile: "direct-topics", violation: "has not stopped changing"},

	// An operator's mistakes with the bucket: see docs/internals/claims.md.
	{name: "only the leader sees the bucket", profile: "bucket-mounts", violation: "voters can have seen it"},
	{
		name:      "bucket checked only at the election",
		profile:   "bucket-mounts",
		violation: "was confirmed, but|is missing the live object",
	},
	{
		name:      "empty bucket adopted",
		profile:   "bucket-mounts",
		violation: "was confirmed, but|is missing the live object",
	},
	{name: "unknown object deleted at once", profile: "bucket-clones", violation: "unknown object .* is deleted after"},
	{name: "unknown claim ignored", profile: "bucket-clones", violation: "two servers use the prefix"},
	{name: "conflict forgotten", profile: "bucket-clones", violation: "although two servers use the prefix"},

	// Seeds find these bugs too rarely, even with a profile.
	{
		name:      "read index before commit",
		test:      "replication/core.TestSoloReadIndexAfterRestart",
		violation: "misses an acknowledged record",
	},
	{name: "suffix stays", test: "storage.TestTruncateSuffixInSegmentOfAnySize", violation: `actual *: uint64\(0x6\)`},
	{name: "stale partition index", test: "storage.TestPartitions", violation: "locate offset .* corrupt"},
	{name: "cut bytes not saved", test: "storage.TestCutBytesAreSavedFirst", violation: "the cut entry is in no file"},
	{name: "recovery not synced", test: "storage.TestFailedSyncIsFinal", violation: "is not in the log"},
	{
		name:      "divergence not noticed",
		test:      "replication/core.TestOnlyCopySurvivesRollback",
		violation: "the node has not refused",
	},
	{
		name:      "commit forgotten at kill",
		test:      "replication/core.TestOnlyCopySurvivesRollback",
		violation: "the node has not refused",
	},
	{
		name:      "loss not noticed",
		test:      "replication/core.TestHeartbeatRevealsLostEntries",
		violation: "instead of joining again",
	},
	{
		name:      "bootstrap despite the bucket",
		test:      "replication/core.TestBootstrapNeedsPermissionOfEachNode",
		violation: "a new cluster has started",
	},
	{name: "unfinished state transfer", test: "replication/core.TestInterruptedCopy", violation: `actual *: "joining"`},
	{
		name:      "aborted batches copied",
		test:      "replication/core.TestStateTransferOmitsAbortedBatches",
		violation: "was transferred",
	},
	{
		name:      "object of an old term",
		test:      "replication/core.TestObjectOfFormerLeaderIsRefused",
		violation: "the object was recorded",
	},
	{
		name:      "checkpoint omits objects in flight",
		test:      "replication/catalog.TestCheckpointBetweenObjects",
		violation: "expected: .*TieredID",
	},
	{
		name:      "tombstone goes while importing",
		test:      "replication/cleaner.TestTombstonesWaitForTheImport",
		violation: "while importing",
	},
	{
		name:      "load without read index",
		test:      "replication/statelog.TestChangesPipeline",
		violation: "before the log is drained",
	},
	{name: "same producer ids", test: "replication/rebuild.TestReplace", violation: "a producer id is issued again"},
	{
		name:      "later records ignored",
		test:      "replication/rebuild.TestUntilBeforeCompaction",
		violation: "An error is expected",
	},
	{
		name:      "base backup cut freely",
		test:      "replication/rebuild.TestRestoreInsideCompactedBase",
		violation: "An error is expected",
	},
}
