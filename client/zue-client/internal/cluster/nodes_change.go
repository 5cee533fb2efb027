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
	// changePoll is the interval at which a command polls the nodes while it waits for a membership change.
	changePoll = 200 * time.Millisecond
	// promotionTime is how long to wait for the leader to promote a caught-up learner to a voter. After that, the node
	// is reported as having joined without a vote.
	promotionTime = time.Second
	// duePromotionTime replaces promotionTime if the node does not have to wait for a second learner. Above format
	// level 1, the leader promotes a learner only after its first report, which by default can take 2 seconds.
	duePromotionTime = 5 * time.Second
)

func (a *app) addCommand() *cobra.Command {
	var force, standby bool
	cmd := &cobra.Command{
		Use:   "add <id> <address>",
		Short: "Add a node to a server or a cluster",
		Long: `add adds a node to a single server or a cluster, and waits until the node has caught up. <id> is an unused
node id, and <address> is the host:port at which clients and other nodes reach the new node. Start the node first, with
"zue-server --join <id>". If add fails, it is safe to run it again.

add refuses to proceed if an existing node was started in a way that would bootstrap a new cluster after the loss of
its disk. For this reason, restart a single server with --join 1 before you add nodes to it.

With --standby, the node gets the log, but never votes or leads, so it can be at a distant site. See "cluster switch"
and "cluster promote".`,
		Example: `  zue-client cluster add 2 127.0.0.1:9002
  zue-client cluster add 2 10.0.0.2:9000 --nodes 10.0.0.1:9000
  zue-client cluster add 4 10.1.0.4:9000 --standby`,
		Args: cli.WantArgs("id", "address"),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			n, err := parseNewcomer(args[0], args[1])
			if err != nil {
				return err
			}
			request := api.NewNode{Node: n.node, Address: n.address, Force: force, Standby: standby}
			return a.join(cmd.Context(), s, request)
		}),
	}
	cmd.Flags().BoolVar(&force, "force", false,
		"add the node even if a member would start a new cluster after losing its disk")
	cmd.Flags().BoolVar(&standby, "standby", false, "add a node that never votes or leads, for a second site")
	return cmd
}

func (a *app) replaceCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "replace <id> <address>",
		Short: "Replace the machine of a node, or change its address",
		Long: `replace gives node <id> a new address, and waits until the server at that address has caught up. Use it if
the old machine is permanently lost. Start the new server first, with "zue-server --join <id>". If replace fails, it
is safe to run it again.`,
		Example: `  zue-client cluster replace 2 10.0.0.7:9000 --nodes 10.0.0.1:9000`,
		Args:    cli.WantArgs("id", "address"),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			n, err := parseNewcomer(args[0], args[1])
			if err != nil {
				return err
			}
			return a.join(cmd.Context(), s, api.NewNode{Node: n.node, Address: n.address, Replace: true})
		}),
	}
}

// parseNewcomer parses the arguments of "cluster add" and "cluster replace".
func parseNewcomer(id, address string) (newcomer, error) {
	node, err := parseNode(id, minNode)
	if err != nil {
		return newcomer{}, err
	}
	if host, port, err := net.SplitHostPort(address); err != nil || host == "" || port == "" {
		return newcomer{}, program.Usagef("address %q: must be host:port, such as 10.0.0.2:9001", address)
	}
	return newcomer{node, address}, nil
}

// newcomer identifies a node that is being added to the cluster.
type newcomer struct {
	node    uint16
	address string
}

// pollAndLearnNodes gets the status of every node in the cluster of s. It also adds the nodes' addresses to s, so that
// later polls succeed even if the node that the user has named is down.
func (a *app) pollAndLearnNodes(ctx context.Context, s *cli.Server) (*statusPoll, error) {
	poll, _, err := a.pollNodes(ctx, *s)
	if err != nil {
		return nil, err
	}
	for _, n := range poll.Nodes {
		if n.Address != "" && !slices.Contains(s.Nodes, n.Address) {
			s.Nodes = append(s.Nodes, n.Address)
		}
	}
	return poll, nil
}

// join adds or replaces a node, and waits until it has caught up. It fails after --timeout without progress.
func (a *app) join(ctx context.Context, s cli.Server, request api.NewNode) error {
	poll, err := a.pollAndLearnNodes(ctx, &s)
	if err != nil {
		return err
	}
	n := newcomer{request.Node, request.Address}
	// Check the node id first, although the leader checks it too. Otherwise checkNewcomer might tell the user to start
	// a node with an id that the leader will reject.
	if poll.Leader != nil {
		if reason := poll.AgainstNumber(request); reason != "" {
			return errors.New(reason)
		}
	}
	st, err := a.checkNewcomer(ctx, poll, n)
	if err != nil {
		return err
	}
	if st != nil {
		request.Incarnation = st.Cluster.Incarnation // identifies the node's data directory, like Kafka's directory id
	}
	stall := &stallDetector{timeout: a.Timeout}
	for {
		reason := "no node leads"
		if err != nil {
			reason = err.Error()
		} else if poll.Leader != nil {
			if err := a.requestJoin(ctx, s, poll, request); err != nil {
				return err
			}
			progress := poll.progress(n)
			if progress.standby {
				return a.printStandbyJoined(poll, n)
			}
			// A learner that has caught up also counts as joined, if the leader does not promote it soon.
			patience := promotionTime
			if !needsSecondLearner(poll.Leader.Cluster, n.node) {
				patience = min(duePromotionTime, stall.timeout)
			}
			if progress.voter || progress.caughtUp && stall.unchangedFor(progress.state) >= patience {
				return a.printJoined(poll, n, progress.voter)
			}
			reason = progress.state
		}
		if stall.unchangedFor(reason) > stall.timeout {
			return fmt.Errorf("node %d has not joined: %s. Correct this, and run the command again", n.node, reason)
		}
		if err := cli.Pause(ctx, changePoll); err != nil {
			return fmt.Errorf("node %d has not joined yet: %s; run the command again to wait for it: %w",
				n.node, reason, err)
		}
		poll, err = a.pollAndLearnNodes(ctx, &s)
	}
}

// requestJoin asks the leader to add or replace a node, unless the status poll shows that it has already done so.
func (a *app) requestJoin(ctx context.Context, s cli.Server, poll *statusPoll, request api.NewNode) error {
	if address, _ := poll.Listed(request.Node); address == request.Address {
		return nil
	}
	// The leader makes the same checks, but it sees only the nodes that it can reach.
	if objection := poll.AgainstAdding(request); objection != "" {
		return errors.New(objection)
	}
	return a.WithClient(ctx, s, client.Options{}, func(ctx context.Context, c *client.Client) error {
		return c.AddNode(ctx, request)
	})
}

// stallDetector measures how long a polled state has stayed the same, so that a command can give up without progress.
type stallDetector struct {
	timeout   time.Duration
	state     string
	changedAt time.Time
}

// unchangedFor records the current state, and returns how long ago it last changed.
func (w *stallDetector) unchangedFor(state string) time.Duration {
	if state != w.state || w.changedAt.IsZero() {
		w.state, w.changedAt = state, time.Now()
	}
	return time.Since(w.changedAt)
}

// checkNewcomer returns the status of a node that is about to be added, or an error that explains why it cannot join.
// It returns neither if the node shows its status only to users, whom it gets to know by joining. The leader then
// checks its id and its secret.
func (a *app) checkNewcomer(ctx context.Context, poll *statusPoll, n newcomer) (*client.Status, error) {
	_, port, _ := net.SplitHostPort(n.address)
	start := fmt.Sprintf("zue-server --join %d %s <data_dir>", n.node, port)
	level := poll.anyStatus().FormatLevel
	st, err := a.statusAt(ctx, n.address, a.Timeout)
	switch id := poll.anyStatus().Cluster.ID; {
	case cli.IsCode(err, wire.CodeOverloaded):
		return nil, nil
	case cli.IsCode(err, wire.CodeUnauthenticated): // not wrapped, because the usual hint about passwords would mislead
		return nil, fmt.Errorf("the server at %s refuses this client (%v): start it with an empty data directory, "+
			"the --cluster-secret-file of the other nodes, and %s", n.address, err, start)
	case errors.As(err, new(*client.OpError)):
		return nil, fmt.Errorf("no server responds at %s: start it there with %s; "+
			"it accepts connections from other machines only with --listen: %w", n.address, start, err)
	case err != nil:
		return nil, err
	case st.Role == api.RoleAlone && st.Cluster.ID != id:
		return nil, fmt.Errorf("the server at %s is a single server with another log: stop it, "+
			"move its data directory away, and start it with %s", n.address, start)
	case st.Role != api.RoleWaiting && st.Cluster.ID != id:
		return nil, fmt.Errorf("the server at %s belongs to another cluster, %s: stop it, "+
			"move its data directory away, and start it with %s", n.address, st.Cluster.ID, start)
	case st.Cluster.Node != n.node:
		return nil, fmt.Errorf("the server at %s is node %d: check the address, or start it with %s",
			n.address, st.Cluster.Node, start)
	case st.MaxFormatLevel < level: // it would exit as soon as it received the log
		return nil, fmt.Errorf("the cluster has format level %d, but the server at %s (version %s) knows only "+
			"levels up to %d: upgrade it first", level, n.address, cli.Printable(st.Version), st.MaxFormatLevel)
	}
	return st, nil
}

// joinProgress describes how far a new node has come in joining the cluster.
type joinProgress struct {
	voter    bool   // the node is a voter, and has replaced any other machine with its id
	caughtUp bool   // the node has caught up, but is still a learner
	standby  bool   // the node is a standby, and could be promoted
	state    string // a description for the user, which changes whenever the node makes progress
}

// progress returns how far the new node n has come in joining the cluster, according to its own status and that of the
// leader. The poll must have found a leader.
func (poll *statusPoll) progress(n newcomer) joinProgress {
	polled := poll.Node(n.node)
	leader := poll.Leader.Cluster
	switch listedAddress, _ := poll.Listed(n.node); {
	case polled == nil || listedAddress != n.address:
		return joinProgress{state: "the leader has not added it yet"}
	case polled.Err != nil:
		// Users are stored in the log, so a node that is still catching up may not know this client's user yet.
		usersUnknown := cli.IsCode(polled.Err, wire.CodeOverloaded) || cli.IsCode(polled.Err, wire.CodeUnauthenticated)
		if trouble := troubleBetween(leader, n.node); usersUnknown && trouble != "" {
			return cannotConnect(leader, trouble)
		}
		for _, r := range leader.Replicas {
			if r.Node == n.node && r.Kind != "voter" && usersUnknown {
				state := fmt.Sprintf("it has the records before offset %d, and cannot authenticate this client", r.End)
				return joinProgress{state: state}
			}
		}
		return joinProgress{state: polled.NoResponse()}
	case leader.Node == n.node:
		return joinProgress{voter: true}
	}
	for _, r := range leader.Replicas {
		// While a machine is being replaced, two replicas have the same node id. Their incarnations, which are like
		// Kafka's directory ids, tell them apart.
		if r.Node == n.node && r.Incarnation == polled.Status.Cluster.Incarnation {
			return replicaProgress(r, polled.Status, poll.Leader)
		}
	}
	if trouble := troubleBetween(leader, n.node); trouble != "" {
		return cannotConnect(leader, trouble)
	}
	if trouble := troubleBetween(polled.Status.Cluster, leader.Node); trouble != "" {
		return joinProgress{state: fmt.Sprintf("it cannot connect to node %d, the leader (%s)", leader.Node, trouble)}
	}
	return joinProgress{state: "it is connected, and is not a member yet"}
}

// cannotConnect returns the progress of a node that the leader cannot reach.
func cannotConnect(leader *api.ClusterStatus, trouble string) joinProgress {
	return joinProgress{state: fmt.Sprintf("node %d, the leader, cannot connect to it (%s)", leader.Node, trouble)}
}

// replicaProgress returns how far a new node has come on its way from a Raft learner to a voter. replica is the
// leader's view of that node.
func replicaProgress(replica api.ReplicaStatus, newNode, leader *api.Status) joinProgress {
	membershipChanging := leader.Cluster.Changing
	switch {
	case replica.Kind == "voter":
		// If the node replaces a machine, both are listed with the same id until the old one has been removed.
		hasOtherID := func(r api.ReplicaStatus) bool { return r.Node != replica.Node }
		withSameID := slices.DeleteFunc(slices.Clone(leader.Cluster.Replicas), hasOtherID)
		if len(withSameID) == 1 && !membershipChanging {
			return joinProgress{voter: true}
		}
		return joinProgress{state: "the membership is changing"}
	case replica.Kind == api.RoleStandby && replica.InSync && newNode.Standby != nil && newNode.Standby.Complete:
		return joinProgress{standby: true}
	case replica.Kind == api.RoleStandby && replica.InSync:
		return joinProgress{state: "it has the records, but not all metadata yet"}
	case replica.InSync && membershipChanging: // the leader may be promoting it
		return joinProgress{state: "it has all records, and the membership is changing"}
	case replica.InSync:
		return joinProgress{caughtUp: true, state: "it has all records, and is not a voter yet"}
	}
	return joinProgress{state: fmt.Sprintf("it is catching up, and has the records before offset %d of %d",
		max(replica.End, newNode.EndOffset), leader.EndOffset)}
}

// needsSecondLearner reports whether a learner cannot become a voter until another learner has caught up, because the
// leader keeps the number of voters odd.
func needsSecondLearner(leader *api.ClusterStatus, learner uint16) bool {
	replacesVoter := slices.Contains(leader.Voters, learner)
	hasPartner := slices.ContainsFunc(leader.Replicas, func(r api.ReplicaStatus) bool {
		return r.Node != learner && r.Kind == "learner" && r.InSync
	})
	return len(leader.Voters)%2 == 1 && !replacesVoter && !hasPartner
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
func (a *app) printJoined(poll *statusPoll, n newcomer, voter bool) error {
	voters := poll.Leader.Cluster.Voters
	text := fmt.Sprintf("node %d has joined; voters: %s\n", n.node, numberList(voters))
	if !voter {
		when := "when more of the other voters are in sync"
		if needsSecondLearner(poll.Leader.Cluster, n.node) {
			when = fmt.Sprintf("together with the next node that you add, because %s tolerate no more failures than %d",
				units.Count(len(voters)+1, "voter"), len(voters))
		}
		text = fmt.Sprintf("node %d has joined, and has all records. It becomes a voter %s\n", n.node, when)
	}
	return a.Print(text, struct {
		Node   uint16   `json:"node"`
		Voter  bool     `json:"voter"`
		Voters []uint16 `json:"voters"`
	}{n.node, voter, voters})
}

// printStandbyJoined prints that a standby has joined and caught up.
func (a *app) printStandbyJoined(poll *statusPoll, n newcomer) error {
	voters := poll.Leader.Cluster.Voters
	text := fmt.Sprintf("node %d is a standby, and has caught up; voters: %s\n", n.node, numberList(voters))
	return a.Print(text, map[string]any{"node": n.node, "voter": false, "standby": true, "voters": voters})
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
		Short:   "Remove nodes from the cluster permanently",
		Long: `remove permanently removes nodes from the cluster, all in one step, and waits until the change is complete.
Stop the nodes afterwards. You do not need to remove a node that is only down temporarily. If remove fails, it is safe
to run it again.`,
		Example: `  zue-client cluster remove 3
  zue-client cluster remove 2 3`,
		Args: cli.AtLeast("id"),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			nodes, err := parseNodes(args)
			if err != nil {
				return err
			}
			return a.remove(cmd.Context(), s, nodes)
		}),
	}
}

// present returns those of the given nodes that, according to the leader, still belong to the cluster.
func (poll *statusPoll) present(nodes []uint16) (in []uint16) {
	for _, n := range nodes {
		if _, known := poll.Listed(n); known || poll.IsMember(n) {
			in = append(in, n)
		}
	}
	return in
}

// remove removes nodes from the cluster, and polls until the membership change is complete. Once the leader has
// accepted the request, errors no longer end the command: it keeps trying until --timeout passes without progress.
func (a *app) remove(ctx context.Context, s cli.Server, nodes []uint16) error {
	stall := &stallDetector{timeout: a.Timeout}
	accepted := false
	for {
		poll, err := a.pollAndLearnNodes(ctx, &s)
		state := "no node leads"
		switch {
		case !accepted && cli.IsCode(err, wire.CodeUnauthenticated):
			return err
		case err != nil:
			state = err.Error()
		case poll.Leader != nil:
			if !poll.Leader.Cluster.Changing {
				stillMembers := poll.present(nodes)
				if len(stillMembers) == 0 {
					return a.printRemoved(nodes, accepted)
				}
				// The leader makes the same checks, but it sees only the nodes that it can reach.
				if objection := poll.AgainstRemoving(stillMembers); objection != "" && !accepted {
					return errors.New(objection)
				}
				err := a.WithClient(ctx, s, client.Options{}, func(ctx context.Context, c *client.Client) error {
					return c.Remove(ctx, stillMembers...)
				})
				if err != nil && !accepted {
					return err
				}
				accepted = true
			}
			state = fmt.Sprintf("the leader, node %d, is still changing the membership", poll.Leader.Cluster.Node)
		}
		if stall.unchangedFor(state) > stall.timeout {
			return fmt.Errorf("remove %s: not complete after %s: %s. Run the command again",
				nodeNames(nodes), units.Duration(stall.timeout), state)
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
