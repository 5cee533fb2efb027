package sim

import (
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// run runs a seed, which must not find a violation.
func run(t *testing.T, profile string, seed uint64) Result {
	t.Helper()
	r, err := Run(Options{Seed: seed, Profile: profile, Duration: 30 * time.Second})
	require.NoError(t, err, "to repeat it: go run ./tools/sim --profile %s --seed %d --verbose", profile, seed)
	return r
}

// requireCoverage runs seeds until each of the named fields of Stats has counted an event. It fails if the simulator no
// longer reaches one of these situations, but it does not depend on which seed reaches it.
func requireCoverage(t *testing.T, profile string, counters ...string) {
	t.Helper()
	const minSeeds, maxSeeds = 10, 500
	for seed := uint64(1); seed <= maxSeeds; seed++ {
		stats := reflect.ValueOf(run(t, profile, seed).Stats)
		counters = slices.DeleteFunc(counters, func(name string) bool {
			counter := stats
			for field := range strings.SplitSeq(name, ".") {
				counter = counter.FieldByName(field)
			}
			return counter.Int() > 0
		})
		if len(counters) == 0 && seed >= minSeeds {
			t.Logf("ran %d seeds", seed)
			return
		}
	}
	t.Errorf("profile %s: the counters %v are still 0 after %d seeds", profile, counters, maxSeeds)
}

func TestClassicGroups(t *testing.T) {
	requireCoverage(t, "classic-groups", "OffsetCommits", "CleanedReloads")
}

func TestConsumerProtocol(t *testing.T) {
	requireCoverage(t, "consumer-groups", "MovedPartitions", "FencedMembers", "StableHeartbeats", "CleanedReloads")
}

func TestShareGroups(t *testing.T) {
	requireCoverage(t, "share-groups",
		"Acceptances", "Rejections", "Renewals", "Results", "DeadLetters", "Exhausted", "Gaps", "ReleasedUnread",
		"SkippedAborts", "RefusedAcks", "LockedReloads", "CleanedReloads", "Rebootstraps",
		"Delays", "Redrives", "RestoredReceipts")
}

func TestOrderByKey(t *testing.T) {
	requireCoverage(t, "ordered-groups", "Jobs.Predecessors", "Jobs.FailedPredecessors", "Redrives", "RestoredReceipts")
}

func TestScheduledRecords(t *testing.T) {
	requireCoverage(t, "schedules",
		"Jobs.FiredFromTransactions", "Jobs.OvertakenFirings", "Jobs.DeletedTargets", "Jobs.ResumedSchedules")
}

// A single server refuses a firing at once if another append is on its way to the disk. Unless the firing then waits for
// that append, it uses up its attempts and opens the gate again, and so never succeeds under steady writes.
func TestFiringsWaitForTheAppendsAheadOfThem(t *testing.T) {
	var sum Stats
	for seed := range uint64(5) {
		sum.Add(new(run(t, "schedule-races", seed).Stats))
	}
	require.Positive(t, sum.Jobs.OvertakenFirings)
	require.Less(t, sum.Jobs.OvertakenFirings, sum.Jobs.Fired)
}

func TestTransactions(t *testing.T) {
	requireCoverage(t, "transactions",
		"TxnOffsets", "TxnAborts", "FullDiskTimeouts", "RestoredAborts", "LateBatches", "SharedMarkers",
		"ForgottenAborts", "UnpurgedTransfers")
}

// TestBucket runs the continuous backup and tiering together with groups, transactions and queues.
func TestBucket(t *testing.T) {
	requireCoverage(t, "bucket",
		"LateRequests", "UploaderDeaths", "RivalSuccesses", "DeletedObjects", "TimeRestores", "OffsetRestores",
		"RefusedCopies", "HealedBuckets", "IdleBuckets", "BucketRecoveries",
		"TieredObjects", "Downloads", "RefusedReads", "Lookups", "TieredRestores")
	requireCoverage(t, "bucket-restore", "PurgedRestores")
	requireCoverage(t, "bucket-outages", "BucketGaps")
	requireCoverage(t, "bucket-mounts", "Unmounts")
	requireCoverage(t, "bucket-clones", "Clones", "StrayObjects", "ReclaimedBuckets", "ScrubbedBuckets")
}

func TestDirectTopics(t *testing.T) {
	requireCoverage(t, "direct-topics", "Stubs", "RefusedStubs", "Duplicates", "TxnAborts", "Restores", "IdleBuckets")
}

func TestStandbys(t *testing.T) {
	requireCoverage(t, "standbys", "KeptLogs", "KeptPromotions", "ResumedPromotions", "Promotions", "AbandonedStandbys")
	requireCoverage(t, "switches", "Switches")
	requireCoverage(t, "lost-site", "Drills", "FencedSites")
}
