package cluster

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

const (
	// changePoll is the time between two looks at the nodes while they change.
	changePoll = 200 * time.Millisecond
	// promotionTime is how long a node with all records may need until the leader makes it a voter.
	promotionTime = time.Second
)

func (a *app) addCommand() *cobra.Command {
	return a.joinCommand(&cobra.Command{
		Use:   "add <id> <address>",
		Short: "Add a node to a server or a cluster",
		Long: `add adds a new node to a single server, or to a cluster, and waits until the node has all records. <id> is
an unused number, and <address> is the host:port at which clients and other nodes reach the new node. Start
the node before, with zue-server --join <id>. If add fails, run it again.

add refuses while a member's command line would start a new cluster on an empty disk. So restart a single
server with --join 1 before you add nodes to it.`,
		Example: `  zue-client cluster add 2 127.0.0.1:9002
  zue-client cluster add 2 10.0.0.2:9000 --nodes 10.0.0.1:9000`,
	}, false)
}

func (a *app) replaceCommand() *cobra.Command {
	return a.joinCommand(&cobra.Command{
		Use:   "replace <id> <address>",
		Short: "Replace the machine of a node, or change its address",
		Long: `replace gives node <id> another address, and waits until the machine there has all records. Use it if the old
machine is gone for good. Start the new one before, with zue-server --join <id>. If replace fails, run it
again.`,
		Example: `  zue-client cluster replace 2 10.0.0.7:9000 --nodes 10.0.0.1:9000`,
	}, true)
}

// joinCommand completes a command that lets a node join.
func (a *app) joinCommand(cmd *cobra.Command, replace bool) *cobra.Command {
	cmd.Args = cli.WantArgs("id", "address")
	var force bool
	if !replace {
		cmd.Flags().BoolVar(&force, "force", false, "add the node even if a member would start a new cluster after losing its disk")
	}
	cmd.RunE = a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
		node, err := parseNode(args[0], 1)
		if err != nil {
			return err
		}
		if host, port, err := net.SplitHostPort(args[1]); err != nil || host == "" || port == "" {
			return program.Usagef("address %q: must be host:port, such as 10.0.0.2:9001", args[1])
		}
		return a.join(cmd.Context(), s, newcomer{node, args[1]}, replace, force)
	})
	return cmd
}

// newcomer is a node that joins.
type newcomer struct {
	node    uint16
	address string
}

// look surveys the cluster of s. It adds the addresses of all nodes to s, so that the next look works while a node is
// down.
func (a *app) look(ctx context.Context, s *cli.Server) (*survey, error) {
	sv, _, err := a.surveyAny(ctx, *s)
	if err != nil {
		return nil, err
	}
	for _, n := range sv.Nodes {
		if n.Address != "" && !slices.Contains(s.Nodes, n.Address) {
			s.Nodes = append(s.Nodes, n.Address)
		}
	}
	return sv, nil
}

// join adds a node, and waits until it has all records.
func (a *app) join(ctx context.Context, s cli.Server, n newcomer, replace, force bool) error {
	sv, err := a.look(ctx, &s)
	if err != nil {
		return err
	}
	request := api.NewNode{Node: n.node, Address: n.address, Replace: replace, Force: force}
	if sv.Leader != nil { // the leader checks this, too, but checkNewcomer would first advise starting a node with the wrong number
		if reason := sv.AgainstNumber(request); reason != "" {
			return errors.New(reason)
		}
	}
	st, err := a.checkNewcomer(ctx, sv, n)
	if err != nil {
		return err
	}
	request.Incarnation = st.Cluster.Incarnation
	w := &waiter{patience: a.Timeout}
	for {
		reason := "no node leads"
		if err != nil {
			reason = err.Error()
		} else if sv.Leader != nil {
			if address, _ := sv.Listed(n.node); address != n.address {
				if objection := sv.AgainstAdding(request); objection != "" { // the leader sees only the nodes that it can ask
					return errors.New(objection)
				}
				err := a.WithClient(ctx, s, client.Options{}, func(ctx context.Context, c *client.Client) error { return c.AddNode(ctx, request) })
				if err != nil {
					return err
				}
			}
			p := sv.progress(n)
			if p.voter || p.ready && w.same(p.state) >= promotionTime {
				return a.printJoined(sv, n, p.voter)
			}
			reason = p.state
		}
		if w.same(reason) > w.patience {
			return fmt.Errorf("node %d has not joined: %s. Correct this, and run the command again", n.node, reason)
		}
		if err := cli.Pause(ctx, changePoll); err != nil {
			return fmt.Errorf("node %d has not joined yet: %s; run the command again to wait for it: %w", n.node, reason, err)
		}
		sv, err = a.look(ctx, &s)
	}
}

// waiter measures for how long nothing has changed.
type waiter struct {
	patience time.Duration
	last     string
	since    time.Time
}

func (w *waiter) same(state string) time.Duration {
	if state != w.last || w.since.IsZero() {
		w.last, w.since = state, time.Now()
	}
	return time.Since(w.since)
}

// checkNewcomer returns the status of a new node. The error says why it cannot join.
func (a *app) checkNewcomer(ctx context.Context, sv *survey, n newcomer) (*client.Status, error) {
	_, port, _ := net.SplitHostPort(n.address)
	start := fmt.Sprintf("zue-server --join %d %s <data_dir>", n.node, port)
	st, err := a.statusAt(ctx, n.address, a.Timeout)
	switch id := sv.anyStatus().Cluster.ID; {
	case cli.IsCode(err, wire.CodeUnauthenticated): // not wrapped, because the usual hint about passwords would mislead
		return nil, fmt.Errorf("the server at %s refuses this client (%v): with users, all nodes need the same --cluster-secret-file", n.address, err)
	case errors.As(err, new(*client.OpError)):
		return nil, fmt.Errorf("no server answers at %s: start it there with %s; it accepts connections from other machines only with --listen: %w", n.address, start, err)
	case err != nil:
		return nil, err
	case st.Role == api.RoleAlone && st.Cluster.ID != id:
		return nil, fmt.Errorf("the server at %s is a single server with another log: stop it, move its data directory away, and start it with %s", n.address, start)
	case st.Role != api.RoleWaiting && st.Cluster.ID != id:
		return nil, fmt.Errorf("the server at %s belongs to another cluster, %s: stop it, move its data directory away, and start it with %s", n.address, st.Cluster.ID, start)
	case st.Cluster.Node != n.node:
		return nil, fmt.Errorf("the server at %s is node %d: check the address, or start it with %s", n.address, st.Cluster.Node, start)
	}
	return st, nil
}

// joinProgress says how far a node has joined.
type joinProgress struct {
	voter bool   // it votes, and has replaced other machines with its number
	ready bool   // it has all records, and can become a voter
	state string // for people; changes while the node makes progress
}

// progress returns how far a node has joined. There must be a leader.
func (sv *survey) progress(n newcomer) joinProgress {
	view, c := sv.Node(n.node), sv.Leader.Cluster
	switch listed, _ := sv.Listed(n.node); {
	case view == nil || listed != n.address:
		return joinProgress{state: "the leader has not added it yet"}
	case view.Err != nil:
		for _, r := range c.Replicas { // the node may not have copied this client's user yet
			if r.Node == n.node && r.Kind != "voter" && cli.IsCode(view.Err, wire.CodeUnauthenticated) {
				return joinProgress{state: fmt.Sprintf("it has the records before offset %d, and refuses the login", r.End)}
			}
		}
		return joinProgress{state: view.NoResponse()}
	case c.Node == n.node:
		return joinProgress{voter: true}
	}
	for _, r := range c.Replicas {
		if r.Node != n.node || r.Incarnation != view.Status.Cluster.Incarnation {
			continue
		}
		if r.Kind == "voter" {
			alone := len(slices.DeleteFunc(slices.Clone(c.Replicas), func(o api.ReplicaStatus) bool { return o.Node != n.node })) == 1
			return joinProgress{voter: alone && !c.Changing, state: "the membership is changing"}
		}
		if r.InSync && c.Changing { // the leader may be promoting it
			return joinProgress{state: "it has all records, and the membership is changing"}
		}
		if r.InSync {
			return joinProgress{ready: true, state: "it has all records, and is not a voter yet"}
		}
		return joinProgress{state: fmt.Sprintf("it copies the log, and has the records before offset %d of %d", max(r.End, view.Status.EndOffset), sv.Leader.EndOffset)}
	}
	if trouble := troubleBetween(c, n.node); trouble != "" {
		return joinProgress{state: fmt.Sprintf("node %d, the leader, cannot connect to it (%s)", c.Node, trouble)}
	}
	if trouble := troubleBetween(view.Status.Cluster, c.Node); trouble != "" {
		return joinProgress{state: fmt.Sprintf("it cannot connect to node %d, the leader (%s)", c.Node, trouble)}
	}
	return joinProgress{state: "it is connected, and is not a member yet"}
}

// troubleBetween returns why a node cannot connect to another one, or "".
func troubleBetween(from *api.ClusterStatus, to uint16) string {
	for _, n := range from.Nodes {
		if n.Node == to && !n.Connected {
			return strings.ReplaceAll(n.LastError, "this node", fmt.Sprintf("node %d", from.Node))
		}
	}
	return ""
}

// printJoined prints that a node has joined, and whether it votes.
func (a *app) printJoined(sv *survey, n newcomer, voter bool) error {
	voters := sv.Leader.Cluster.Voters
	text := fmt.Sprintf("node %d has joined; voters: %s\n", n.node, numberList(voters))
	if !voter {
		when := "when more of the other voters are in sync"
		if len(voters)%2 == 1 {
			when = fmt.Sprintf("together with the next node that you add, because %s tolerate no more failures than %d", units.Count(len(voters)+1, "voter"), len(voters))
		}
		text = fmt.Sprintf("node %d has joined, and has all records. It becomes a voter %s\n", n.node, when)
	}
	return a.Print(text, struct {
		Node   uint16   `json:"node"`
		Voter  bool     `json:"voter"`
		Voters []uint16 `json:"voters"`
	}{n.node, voter, voters})
}

// nodeNames returns text such as "node 1" or "nodes 1, 2".
func nodeNames(nodes []uint16) string {
	if len(nodes) == 1 {
		return "node " + numberList(nodes)
	}
	return "nodes " + numberList(nodes)
}

// numberList returns text such as "1, 2, 3".
func numberList(nodes []uint16) string {
	return strings.Trim(strings.ReplaceAll(fmt.Sprint(nodes), " ", ", "), "[]")
}

func (a *app) removeCommand() *cobra.Command {
	return &cobra.Command{
		Use:     "remove <id>...",
		Aliases: []string{"rm"},
		Short:   "Remove nodes for good",
		Long: `remove takes nodes out of the cluster for good, all in one step, and waits until that is done. Stop them
afterwards. A node that is only down for a while can stay. If remove fails, run it again.`,
		Example: `  zue-client cluster remove 3
  zue-client cluster remove 2 3`,
		Args: cli.AtLeast("id"),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			var nodes []uint16
			for _, text := range args {
				node, err := parseNode(text, 1)
				if err != nil {
					return err
				}
				nodes = append(nodes, node)
			}
			return a.remove(cmd.Context(), s, nodes)
		}),
	}
}

// present returns which of these nodes are in the leader's cluster.
func (sv *survey) present(nodes []uint16) (in []uint16) {
	for _, n := range nodes {
		if _, known := sv.Listed(n); known || sv.IsMember(n) {
			in = append(in, n)
		}
	}
	return in
}

func (a *app) remove(ctx context.Context, s cli.Server, nodes []uint16) error {
	w := &waiter{patience: a.Timeout}
	requested := false
	var left []uint16
	for {
		sv, err := a.look(ctx, &s)
		state := "no node leads"
		switch {
		case !requested && cli.IsCode(err, wire.CodeUnauthenticated):
			return err
		case err != nil:
			state = err.Error()
		case sv.Leader != nil:
			left = sv.present(nodes)
			if len(left) == 0 && !sv.Leader.Cluster.Changing {
				return a.printRemoved(nodes, requested)
			}
			if len(left) > 0 && !sv.Leader.Cluster.Changing {
				if objection := sv.AgainstRemoving(left); objection != "" && !requested { // the leader sees only the nodes that it can ask
					return errors.New(objection)
				}
				err := a.WithClient(ctx, s, client.Options{}, func(ctx context.Context, c *client.Client) error { return c.Remove(ctx, left...) })
				if err != nil && !requested {
					return err
				}
				requested = true
			}
			state = fmt.Sprintf("the leader, node %d, is still changing the membership", sv.Leader.Cluster.Node)
		}
		if w.same(state) > w.patience {
			return fmt.Errorf("remove %s: not complete after %s: %s. Run the command again", nodeNames(nodes), units.Duration(w.patience), state)
		}
		if err := cli.Pause(ctx, changePoll); err != nil {
			return fmt.Errorf("remove %s: %s: %w", nodeNames(nodes), state, err)
		}
	}
}

// printRemoved prints that nodes are not in the cluster. removed is false if they were not in it before.
func (a *app) printRemoved(nodes []uint16, removed bool) error {
	text := fmt.Sprintf("removed: %s. Stop these nodes, if they are running\n", numberList(nodes))
	if !removed {
		text = fmt.Sprintf("not in the cluster: %s\n", numberList(nodes))
	}
	return a.Print(text, map[string]any{"removed": nodes})
}
