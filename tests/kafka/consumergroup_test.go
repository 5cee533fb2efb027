package kafka

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// consumerGroup is a group with the consumer protocol (KIP-848), whose members are of type journalMember.
type consumerGroup struct {
	*group
	subscription string // of the members that join
	assignable   int    // number of partitions in the subscription
	journal      *os.File
}

// consumer is the process of a journalMember.
type consumer struct {
	*exec.Cmd
	name string // its client id
}

// event is a line of the journal. The kinds are assigned, revoked, lost, and killed, which has no partition.
type event struct{ member, kind, partition string }

// owners has the name of a member for each partition that has one.
type owners map[string]string

func newConsumerGroup(t *testing.T, c *cluster, name string) *consumerGroup {
	journal, err := os.OpenFile(writeFile(t, ""), os.O_WRONLY|os.O_APPEND, 0)
	require.NoError(t, err)
	g := &consumerGroup{group: newGroup(t, c, name), subscription: name, assignable: partitions, journal: journal}
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("journal: %v", g.events())
		}
		journal.Close()
	})
	g.setSession(name, longSession)
	return g
}

// setSession sets the session timeout of a group with the consumer protocol, and a short heartbeat interval.
func (c *cluster) setSession(group string, session time.Duration) {
	c.configureGroup(group, map[string]any{
		"consumer.session.timeout.ms":    session.Milliseconds(),
		"consumer.heartbeat.interval.ms": heartbeat.Milliseconds(),
	})
}

func (c *cluster) configureGroup(group string, settings map[string]any) {
	resource := kmsg.IncrementalAlterConfigsRequestResource{
		ResourceType: kmsg.ConfigResourceTypeGroupConfig, ResourceName: group,
	}
	for name, value := range settings {
		resource.Configs = append(resource.Configs,
			kmsg.IncrementalAlterConfigsRequestResourceConfig{Name: name, Value: new(fmt.Sprint(value))})
	}
	r := kmsg.IncrementalAlterConfigsRequest{Resources: []kmsg.IncrementalAlterConfigsRequestResource{resource}}
	c.eventually("the settings of "+group, func(ctx context.Context) error {
		a, err := r.RequestWith(ctx, c.client)
		if err != nil {
			return err
		}
		return kerr.ErrorForCode(a.Resources[0].ErrorCode)
	})
}

// awaitStable waits until a group is stable with the consumer protocol and n members.
func (c *cluster) awaitStable(group string, n int) {
	c.t.Helper()
	c.eventually("the members of "+group, func(ctx context.Context) error {
		_, err := c.describeStable(ctx, group, n)
		return err
	})
}

func (c *cluster) describeStable(ctx context.Context, group string, n int) (kadm.DescribedConsumerGroup, error) {
	all, err := c.admin.DescribeConsumerGroups(ctx, group)
	d := all[group]
	if d.State != "Stable" || len(d.Members) != n {
		return d, fmt.Errorf("%s with %d of %d members %v: %v", d.State, len(d.Members), n, d.Members,
			cmp.Or(err, d.Err))
	}
	return d, nil
}

// awaitListed waits until ListGroups has the group with a type and a state.
func (g *consumerGroup) awaitListed(kind, state string) {
	g.t.Helper()
	g.eventually(fmt.Sprint(g.name, " to be ", kind, " and ", state), func(ctx context.Context) error {
		listed, err := g.admin.ListGroupsByType(ctx, []string{kind}, state)
		if _, found := listed[g.name]; !found {
			return fmt.Errorf("the list has %v: %v", listed.Groups(), err)
		}
		return nil
	})
}

// join starts a member. It uses the consumer protocol, unless a setting names another.
func (g *consumerGroup) join(client string, settings ...string) consumer {
	name := fmt.Sprint(client, "-", len(g.outputs))
	args := []string{
		g.journal.Name(), g.subscription, "group.id=" + g.name, "client.id=" + name, "group.protocol=consumer",
	}
	cmd, _ := journalDriver(client).command(context.Background(), g.servers, append(args, settings...)...)
	return consumer{g.startMember(cmd), name}
}

func (g *consumerGroup) kill(m consumer) {
	_, err := fmt.Fprintln(g.journal, m.name, "killed -")
	require.NoError(g.t, err)
	g.signal(m.Cmd, syscall.SIGKILL)
}

func (g *consumerGroup) events() (events []event) {
	text, err := os.ReadFile(g.journal.Name())
	require.NoError(g.t, err)
	for line := range strings.Lines(string(text)) {
		if fields := strings.Fields(line); strings.HasSuffix(line, "\n") {
			events = append(events, event{fields[0], fields[1], fields[2]})
		}
	}
	return events
}

// owners replays the journal. It fails the test if a partition ever had two live owners, or if a member has lost one.
func (g *consumerGroup) owners() owners {
	now, killed := owners{}, map[string]bool{}
	for i, e := range g.events() {
		switch {
		case killed[e.member]:
		case e.kind == "killed":
			killed[e.member] = true
			maps.DeleteFunc(now, func(_, member string) bool { return member == e.member })
		case e.kind == "assigned":
			require.Empty(g.t, now[e.partition], "event %d, %v: the partition has an owner", i, e)
			now[e.partition] = e.member
		default:
			require.Equal(g.t, event{now[e.partition], "revoked", e.partition}, e, "event %d", i)
			delete(now, e.partition)
		}
	}
	return now
}

// of returns the sorted partitions of a member.
func (o owners) of(m consumer) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(o)), func(partition string) bool { return o[partition] != m.name })
}

// settle waits until the group is stable with n members, and their callbacks agree with the server on all partitions.
func (g *consumerGroup) settle(n int) (now owners) {
	g.t.Helper()
	g.eventually("the partitions of "+g.name, func(ctx context.Context) error {
		now = g.owners()
		d, err := g.describeStable(ctx, g.name, n)
		described := owners{}
		for _, m := range d.Members {
			m.Assignment.Each(func(topic string, index int32) { described[fmt.Sprint(topic, "-", index)] = m.ClientID })
		}
		if err == nil && (len(now) != g.assignable || !maps.Equal(now, described)) {
			err = fmt.Errorf("the members have %v, and the server has %v", now, described)
		}
		return err
	})
	return now
}

// requireMoves runs a change that leaves n members. Only the partitions that get another owner may have callbacks: one
// at each owner. It returns the number of these partitions.
func (g *consumerGroup) requireMoves(n int, change func()) int {
	g.t.Helper()
	before, known := g.owners(), len(g.events())
	change()
	var want []event
	for partition, member := range g.settle(n) {
		if before[partition] != member {
			want = append(want, event{before[partition], "revoked", partition}, event{member, "assigned", partition})
		}
	}
	require.ElementsMatch(g.t, want, g.events()[known:])
	return len(want) / 2
}

// consume produces records, and waits until the group has processed and committed all. It returns the number of
// repetitions.
func (g *consumerGroup) consume() (repeated int) {
	g.t.Helper()
	g.produce()
	g.awaitNoLag()
	return g.awaitProcessed()
}
