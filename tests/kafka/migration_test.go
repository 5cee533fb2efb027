package kafka

import (
	"context"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestRollingDeployment restarts the members of a group one after another with the consumer protocol, and then with the
// classic protocol, while records arrive. No partition may ever have two owners, and no member may be fenced.
func TestRollingDeployment(t *testing.T) {
	t.Parallel()
	clientNamed("java").skipIfMissing(t)
	for name, d := range map[string]deployment{
		"eager":       {assignor: "range"},
		"cooperative": {assignor: "cooperative-sticky"},
		"static":      {assignor: "cooperative-sticky", static: true},
		"failover":    {assignor: "cooperative-sticky", killsLeader: true},
	} {
		t.Run(name, func(t *testing.T) {
			d.consumerGroup = newConsumerGroup(t, newCluster(t), name)
			d.run()
		})
	}
}

// deployment is a group that has one member with each of consumerClients.
type deployment struct {
	*consumerGroup
	assignor    string // of the classic members
	static      bool
	killsLeader bool // once in each direction, while the group is mixed
}

func (d deployment) run() {
	var members []consumer
	for _, client := range consumerClients {
		members = append(members, d.start(client, "classic"))
	}
	d.awaitShared(members)
	stop := d.keepProducing()
	for _, protocol := range []string{"consumer", "classic"} {
		for i, client := range consumerClients {
			d.stop(members[i].Cmd)
			members[i] = d.start(client, protocol)
			if d.killsLeader && i == 1 {
				d.killCoordinator()
			}
			d.awaitShared(members)
		}
		d.awaitListed(protocol, "Stable")
	}
	stop()
	d.t.Logf("%d repetitions, %d records", d.consume(), d.sent)
	d.awaitShared(members)
}

func (d deployment) start(client, protocol string) consumer {
	settings := []string{"group.protocol=" + protocol}
	if d.static {
		settings = append(settings, "group.instance.id="+client)
	}
	if protocol == "classic" {
		assignor := d.assignor
		if client == "java" {
			classes := map[string]string{"range": "RangeAssignor", "cooperative-sticky": "CooperativeStickyAssignor"}
			assignor = "org.apache.kafka.clients.consumer." + classes[assignor]
		}
		settings = append(settings, "partition.assignment.strategy="+assignor,
			fmt.Sprint("heartbeat.interval.ms=", heartbeat.Milliseconds()))
	}
	return d.join(client, settings...)
}

// awaitShared waits until the journal shows that the members have equal shares of the partitions.
func (g *consumerGroup) awaitShared(members []consumer) {
	g.t.Helper()
	g.eventually("equal shares in "+g.name, func(context.Context) error {
		now := g.owners()
		for _, m := range members {
			if len(now.of(m)) != partitions/len(members) {
				return fmt.Errorf("the owners are %v", now)
			}
		}
		return nil
	})
}

// TestClassicClientsInMixedGroups takes each client through an upgrade and a downgrade, and lets it join a consumer
// group.
func TestClassicClientsInMixedGroups(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	for _, d := range clients {
		t.Run(d.name, func(t *testing.T) {
			t.Parallel()
			d.skipIfMissing(t)
			g := newConsumerGroup(t, c, d.name)
			g.group.join(longSession)
			g.await("Stable", 1)
			next := g.join("franz-go")
			g.awaitStable(g.name, 2)
			g.group.join(longSession)
			g.awaitStable(g.name, 3)
			g.consume()
			require.Len(t, g.owners(), partitions/3)
			g.stop(next.Cmd)
			g.await("Stable", 2)
			g.consume()
		})
	}
}
