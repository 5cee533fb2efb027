package kafka

import (
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// consumerClients are the clients that have the consumer protocol (KIP-848).
var consumerClients = []string{"java", "franz-go", "confluent-kafka-go"}

// killSession is the session of a group in which members will die. It also applies to the others, so shortSession is
// too short.
const killSession = 10 * time.Second

// TestMixedConsumers runs all clients in one group, while members join, leave and die, and leaders die. Each step
// checks that no partition ever had two owners. With -long, it has ten rounds.
func TestMixedConsumers(t *testing.T) {
	t.Parallel()
	clientNamed("java").skipIfMissing(t)
	g := newConsumerGroup(t, newCluster(t), "mixed")
	var members []consumer
	for _, client := range consumerClients {
		members = append(members, g.join(client))
	}
	g.settle(3)
	g.awaitListed("consumer", "Stable")
	for round := 0; round == 0 || *long && round < 10; round++ {
		g.keepThroughFailover()
		stop := g.keepProducing()
		g.replaceCleanly(members)
		g.replaceKilled(members, members[round%3])
		stop()
	}
	t.Logf("%d repetitions, %d records", g.consume(), g.sent)
	g.settle(3)
}

// keepThroughFailover kills the leader of a stable group with three members, which must get no callback.
func (g *consumerGroup) keepThroughFailover() {
	g.consume()
	moved := g.requireMoves(3, func() {
		g.killCoordinator()
		g.consume() // each member commits to the new leader
	})
	require.Zero(g.t, moved)
}

// replaceCleanly adds a member with each client, and stops the former one. Each join moves only the new member's
// partition.
func (g *consumerGroup) replaceCleanly(members []consumer) {
	for i, client := range consumerClients {
		former := members[i]
		require.Equal(g.t, 1, g.requireMoves(4, func() { members[i] = g.join(client) }))
		share := len(g.owners().of(former))
		require.Equal(g.t, share, g.requireMoves(3, func() { g.stop(former.Cmd) }))
	}
}

// replaceKilled adds a member with each client, kills the leader during that rebalance, and then kills the former
// members. The rebalance waits for the member stalling.
func (g *consumerGroup) replaceKilled(members []consumer, stalling consumer) {
	former := slices.Clone(members)
	g.signal(stalling.Cmd, syscall.SIGSTOP)
	for i, client := range consumerClients[:2] {
		members[i] = g.join(client)
	}
	g.awaitListed("consumer", "Reconciling")
	g.killCoordinator()
	g.signal(stalling.Cmd, syscall.SIGCONT)
	g.settle(5)

	g.setSession(g.name, killSession)
	members[2] = g.join(consumerClients[2])
	g.settle(6) // each member has sent a heartbeat, and so has the shorter session
	for _, m := range former {
		g.kill(m)
	}
	g.settle(3)
	g.setSession(g.name, longSession)
}

// TestConsumerFeatures runs each scenario with each client. Each run has a new group.
func TestConsumerFeatures(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	scenarios := map[string]func(*consumerGroup, string){
		"range": (*consumerGroup).ranges, "pattern": (*consumerGroup).pattern, "static": (*consumerGroup).static, "protocols": (*consumerGroup).protocols,
	}
	for _, client := range consumerClients {
		t.Run(client, func(t *testing.T) {
			t.Parallel()
			clientNamed(client).skipIfMissing(t)
			for name, run := range scenarios {
				t.Run(name, func(t *testing.T) { run(newConsumerGroup(t, c, client+"-"+name), client) })
			}
		})
	}
}

// ranges checks that members with the assignor range get adjacent partitions, in the order of their instances.
func (g *consumerGroup) ranges(client string) {
	second := g.join(client, "group.remote.assignor=range", "group.instance.id=b")
	g.settle(1)
	first := g.join(client, "group.remote.assignor=range", "group.instance.id=a")
	now := g.settle(2)
	require.Equal(g.t, []string{g.name + "-0", g.name + "-1", g.name + "-2"}, now.of(first))
	require.Equal(g.t, []string{g.name + "-3", g.name + "-4", g.name + "-5"}, now.of(second))
	g.consume()
}

// pattern checks that a member gets a new topic only if the topic matches its pattern.
func (g *consumerGroup) pattern(client string) {
	g.subscription = "^" + g.name + "(-new)?$"
	g.join(client)
	g.settle(1)
	g.createTopic(g.name+"-other", 1)
	later := newGroup(g.t, &g.cluster, g.name+"-new")
	later.outputs = g.outputs
	later.produce()
	g.assignable += partitions
	g.settle(1)
	require.Zero(g.t, later.awaitProcessed())
}

// static checks that a static member gets its partitions back after a restart, and that the other member gets no
// callback.
func (g *consumerGroup) static(client string) {
	before := g.join(client, "group.instance.id=a")
	g.join("franz-go")
	share := g.settle(2).of(before)
	g.consume()
	var after consumer
	moved := g.requireMoves(2, func() {
		g.stop(before.Cmd)
		after = g.join(client, "group.instance.id=a")
	})
	require.Equal(g.t, len(share), moved)
	require.Equal(g.t, share, g.owners().of(after))
	require.Zero(g.t, g.consume())
}

// protocols checks that a group keeps its offsets when it changes its protocol while it is empty.
func (g *consumerGroup) protocols(client string) {
	for _, protocol := range []string{"classic", "consumer", "classic"} {
		m := g.join(client, "group.protocol="+protocol)
		require.Zero(g.t, g.consume(), "repetitions with the protocol %s", protocol)
		g.awaitListed(protocol, "Stable")
		g.stop(m.Cmd)
		g.awaitListed(protocol, "Empty")
	}
	require.Empty(g.t, g.owners())
	require.Len(g.t, g.events(), 3*2*partitions)
}
