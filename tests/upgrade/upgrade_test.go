//go:build upgrade

package upgrade

import (
	"context"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/api"
)

// upgradeTest is a cluster under load whose nodes change between two versions.
type upgradeTest struct {
	*workload
	rng      *rand.Rand
	old, new *version
	seen     map[encounter]bool
}

// encounter is a way in which one version has worked with the other.
type encounter struct{ actor, action string }

// The actions of encounters. Each version must have done each of them by the end of the test.
const (
	leads          = "leads a node of the other version"
	forwards       = "forwards appends and administrative changes to the other version"
	sendsState     = "sends its state to a wiped node of the other version"
	restoresBackup = "restores a backup and a bucket of the other version"
	runsCommands   = "runs zue-client against servers of the other version"
	rollsOut       = "replaces the other version without a failed append"
)

// TestUpgrade tests the promise that a cluster of an earlier release can be upgraded under load, and downgraded again
// until its format level is raised.
func TestUpgrade(t *testing.T) {
	rng := newRandom(t)
	for _, r := range chooseReleases(t, rng) {
		t.Run(r.name, func(t *testing.T) { testUpgrade(t, rng, r.build(t, "old")) })
	}
}

func testUpgrade(t *testing.T, rng *rand.Rand, old *version) {
	u := &upgradeTest{rng: rng, old: old, new: currentVersion("new"), seen: map[encounter]bool{}}
	oldLevel, withHigherLevel := maxLevel(t, old), u.new
	if maxLevel(t, u.new) <= oldLevel {
		withHigherLevel = buildWithTestLevel(t, "nextlevel")
	}
	c := newCluster(t, 3, old)
	c.bootstrap()
	u.workload = c.startWorkload()
	u.awaitProgress()

	u.runCommands(u.new)
	u.roll(u.new)
	u.runCommands(old)
	u.roll(old)
	for _, step := range shuffled(rng, u.mixedSteps()) {
		step()
	}
	for _, v := range []*version{old, u.new} {
		for _, action := range []string{leads, forwards, sendsState, restoresBackup, runsCommands, rollsOut} {
			require.True(t, u.seen[encounter{v.name, action}], "never seen: the %s version %s", v.name, action)
		}
	}
	u.roll(withHigherLevel)
	u.raiseLevel(oldLevel)
}

func (u *upgradeTest) note(v *version, action string) {
	if e := (encounter{v.name, action}); !u.seen[e] {
		u.seen[e] = true
		u.t.Logf("seen: the %s version %s", v.name, action)
	}
}

func (u *upgradeTest) other(v *version) *version {
	if v == u.old {
		return u.new
	}
	return u.old
}

func (u *upgradeTest) randomNode() *node { return u.nodes[u.rng.IntN(len(u.nodes))] }

// roll installs a version on all nodes, one at a time, and requires that no append fails. It restarts the leader first,
// so that the leadership changes at least once, and often more.
func (u *upgradeTest) roll(v *version) {
	u.t.Logf("rolling out the %s version", v.name)
	failuresBefore := map[*task]int{}
	for _, task := range u.tasks {
		failuresBefore[task] = task.failures()
	}
	leader := u.awaitHealthy()
	for _, n := range append([]*node{leader}, shuffled(u.rng, u.others(leader))...) {
		u.restartGracefully(n, v)
		u.awaitAppends()
	}
	u.awaitProgress()
	for _, task := range u.tasks {
		if task.kind == appender {
			require.Equal(u.t, failuresBefore[task], task.failures(), "appends have failed: %s", task)
		}
	}
	u.note(v, rollsOut)
}

// mixedSteps returns the steps that can be taken in any order. Each begins by installing the versions that it needs.
func (u *upgradeTest) mixedSteps() (steps []func()) {
	for _, v := range []*version{u.old, u.new} {
		steps = append(steps,
			func() { u.forwardTo(v) },
			func() { u.transferStateFrom(v) },
			func() { u.restoreBackupsOf(v) },
			func() { u.crashLeaderInto(v) },
			func() { u.inject("kill -9", u.randomNode(), u.kill) },
			func() { u.inject("leader transfer", u.randomNode(), u.transfer) })
	}
	return steps
}

// install restarts a node with a version, unless it has that version. Half of the time the node is killed, so that one
// version has to recover from the crash of the other.
func (u *upgradeTest) install(n *node, v *version) {
	kill := u.rng.IntN(2) == 0
	switch {
	case n.version == v:
	case kill:
		u.crashInto(n, v)
	default:
		u.inject("graceful change to the "+v.name+" version", n, func(n *node) { u.restartGracefully(n, v) })
	}
}

func (u *upgradeTest) crashInto(n *node, v *version) {
	u.inject("kill -9 and change to the "+v.name+" version", n, func(n *node) {
		n.version = v
		u.kill(n)
	})
}

// crashLeaderInto kills a leader of the other version, and restarts it with v.
func (u *upgradeTest) crashLeaderInto(v *version) {
	leader, _ := u.mix(u.other(v))
	u.crashInto(leader, v)
}

// mix lets a node of version v lead a node of the other version, while all kinds of work make progress.
func (u *upgradeTest) mix(v *version) (leader, follower *node) {
	nodes := u.nodesStartingWith(v)
	leader, follower = nodes[0], nodes[2]
	u.install(leader, v)
	u.install(follower, u.other(v))
	u.whileLeading(leader, func() error {
		u.awaitProgress()
		return nil
	})
	u.note(v, leads)
	return leader, follower
}

// nodesStartingWith returns the nodes that have v, and then the others, each in random order. A step that assigns its
// roles in this order needs the fewest restarts.
func (u *upgradeTest) nodesStartingWith(v *version) []*node {
	var first, last []*node
	for _, n := range shuffled(u.rng, u.nodes) {
		if n.version == v {
			first = append(first, n)
		} else {
			last = append(last, n)
		}
	}
	return append(first, last...)
}

// whileLeading makes a node the leader, and calls do, which must succeed. If a busy machine causes an election
// meanwhile, the result says nothing about that leader, so do is called again.
func (u *upgradeTest) whileLeading(n *node, do func() error) {
	u.t.Helper()
	for range 5 {
		u.makeLeader(n)
		before := u.currentStatus(n).Cluster
		err := do()
		after := u.currentStatus(n).Cluster
		if int(before.Leader) == n.ID && after.Leader == before.Leader && after.Term == before.Term {
			require.NoError(u.t, err)
			return
		}
	}
	u.t.Fatalf("node %d keeps losing the leadership", n.ID)
}

// forwardTo sends an append and administrative changes to a follower of the other version, while v leads.
func (u *upgradeTest) forwardTo(v *version) {
	leader, follower := u.mix(v)
	send := func(ctx context.Context, r request) error { return u.send(ctx, follower, r) }
	u.whilePaused(func() {
		u.whileLeading(leader, func() error {
			if err := u.appendOverHTTP(u.t.Context(), send); err != nil {
				return err
			}
			return u.tenants.addOne(u.t.Context(), send)
		})
		u.checkNodes(u.cluster, "after forwarding")
	})
	u.note(follower.version, forwards)
}

// transferStateFrom wipes a node, and restarts it with the other version while both other nodes have v.
func (u *upgradeTest) transferStateFrom(v *version) {
	wiped := u.nodesStartingWith(v)[2]
	for _, n := range u.others(wiped) {
		u.install(n, v)
	}
	u.inject("wiped disk and change to the "+u.other(v).name+" version", wiped, func(n *node) {
		// A state transfer writes cleaned segments, unlike Raft. If a node that does not clean has such segments, they
		// prove the transfer.
		flags := n.Flags
		n.Flags = append(slices.Clone(flags), "--clean-interval=24h")
		n.version = u.other(v)
		u.wipe(n)
		u.awaitStatus(n, "a state transfer", func(s api.Status) bool { return s.FirstHashOffset > 0 })
		u.whilePaused(func() { u.checkNodes(u.cluster, "after a state transfer") })
		n.Flags = flags
		u.restart(n)
	})
	u.note(v, sendsState)
}

// restoreBackupsOf has the other version restore a backup of a node with v, and the bucket, while v leads and uploads.
func (u *upgradeTest) restoreBackupsOf(v *version) {
	leader, _ := u.mix(v)
	u.whilePaused(func() {
		u.checkRestore(u.other(v), u.takeBackup(leader))
		u.awaitUpload()
		u.checkRestore(u.other(v), u.bucket())
	})
	u.note(u.other(v), restoresBackup)
}
