package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

const (
	// disconnectWait is how long a standby can take to notice that the first site has vanished.
	disconnectWait = 12 * time.Second
	// markWait is how long promote waits for the new leader to mark the old cluster's backup.
	markWait = 2 * time.Second
)

func (a *app) switchCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "switch <id>...",
		Short: "Move the voters and the leader to another site",
		Long: `switch makes the given nodes the cluster's voters, and all other nodes standbys. No record is lost, and
running clients continue. The nodes must be in sync. To go back, run switch with the ids of the former voters.

The cluster finishes a switch by itself. If the command is interrupted, run it again to wait for that.`,
		Example: `  zue-client cluster switch 4 5 6
  zue-client cluster switch 1 2 3`,
		Args: cli.AtLeast("id"),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			nodes, err := parseNodes(args)
			if err != nil {
				return err
			}
			return a.switchSite(cmd.Context(), s, slices.Compact(slices.Sorted(slices.Values(nodes))))
		}),
	}
}

// switchSite asks the leader to make nodes the voters, and polls until they are. Once a leader has accepted the
// request, errors no longer end the command: it keeps trying until --timeout passes without progress.
func (a *app) switchSite(ctx context.Context, s cli.Server, voters []uint16) error {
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
			leader := poll.Leader.Cluster
			if hasSwitched(leader, voters) {
				return a.printSwitched(leader)
			}
			state = fmt.Sprintf("node %d leads, and the voters are %s", leader.Node, numberList(leader.Voters))
			// Ask again if nothing is changing, because a leader may have failed before it committed the request.
			if !accepted || !leader.Changing {
				err = a.WithClient(ctx, s, client.Options{}, func(ctx context.Context, c *client.Client) error {
					_, err := client.Call(ctx, c, api.SwitchSite, api.NodeIDs{Nodes: voters})
					return err
				})
			}
			if err != nil && !accepted {
				return err
			}
			accepted = true
		}
		if stall.unchangedFor(state) > stall.timeout {
			return fmt.Errorf("the switch to %s is not complete after %s: %s. Check that these nodes are running, "+
				"and run the command again", nodeNames(voters), units.Duration(stall.timeout), state)
		}
		if err := cli.Pause(ctx, changePoll); err != nil {
			return fmt.Errorf("switch to %s: %s: %w", nodeNames(voters), state, err)
		}
	}
}

// hasSwitched reports whether, according to the leader, the given nodes are the voters, and all others standbys.
func hasSwitched(leader *api.ClusterStatus, voters []uint16) bool {
	othersAreStandbys := len(voters)+len(leader.Standbys) == len(leader.Nodes)
	return slices.Equal(leader.Voters, voters) && othersAreStandbys && !leader.Changing
}

// printSwitched prints the outcome of a switch.
func (a *app) printSwitched(leader *api.ClusterStatus) error {
	text := fmt.Sprintf("node %d leads; voters: %s; standbys: %s\n",
		leader.Node, numberList(leader.Voters), cmp.Or(numberList(leader.Standbys), "none"))
	return a.Print(text, map[string]any{
		"leader": leader.Node, "voters": leader.Voters, "standbys": append([]uint16{}, leader.Standbys...),
	})
}

func (a *app) promoteCommand() *cobra.Command {
	var drill, writable, force, yes bool
	cmd := a.nodeCommand(&cobra.Command{
		Use:   "promote <id>",
		Short: "Make a standby a cluster of its own, after the first site is lost",
		Long: `promote makes the standby <id> the only node of a new cluster, with the records that it has received. Name the
standby in --nodes. Later records are lost, open transactions are aborted, and transactional producers must restart.
The old nodes stop when they learn of the promotion, and can only return as new nodes.

promote refuses while it can reach a working first site, because "cluster switch" then loses nothing. If the cluster
has a secret, pass it in --key-file: a standby that is cut off cannot know whether a user is still an administrator.

With --drill, the first site keeps running. The standby leaves it all the same, so add a node just for the drill.`,
		Example: `  zue-client cluster promote 4 --nodes 10.1.0.4:9000 --key-file cluster.secret
  zue-client cluster promote 9 --nodes 10.1.0.9:9000 --drill`,
	}, minNode, func(ctx context.Context, s cli.Server, node uint16) error {
		request := api.PromoteRequest{Node: node, Mode: api.ModeTakeover, Force: force}
		switch {
		case writable && !drill:
			return program.Usagef("--writable needs --drill")
		case writable:
			request.Mode = api.ModeWritableDrill
		case drill:
			request.Mode = api.ModeDrill
		}
		return a.promote(ctx, s, request, yes)
	})
	cmd.Flags().BoolVar(&drill, "drill", false, "rehearse beside the running first site, and do not stop it")
	cmd.Flags().BoolVar(&writable, "writable", false,
		"let the drill accept changes and Kafka's clients; no real client may have this node's address")
	cmd.Flags().BoolVar(&force, "force", false,
		"promote although the bucket is lost, or it or another standby may have newer records; "+
			"with --drill, without the first site")
	cli.AddYes(cmd, &yes)
	return cmd
}

// promote checks that a standby may be promoted, asks for confirmation, and waits until the new cluster is running.
func (a *app) promote(ctx context.Context, s cli.Server, request api.PromoteRequest, yes bool) error {
	poll, _, err := a.pollNodes(ctx, s)
	if err != nil {
		return err
	}
	node := poll.Node(request.Node)
	switch {
	case node == nil:
		return fmt.Errorf("node %d is not in this cluster: name the standby's address in --nodes", request.Node)
	case node.Err != nil:
		return errors.New(node.NoResponse())
	case node.Status.Role == api.RoleAlone && node.Status.Promotion != nil && node.Status.Promotion.Mode == request.Mode:
		return a.printPromoted(node.Status) // an earlier run was interrupted
	}
	s.Nodes = []string{node.Dialed}
	if node.Status.Standby == nil {
		return a.explainNoStandby(ctx, s, node.Status, request)
	}
	if request.Mode == api.ModeTakeover {
		if objection := poll.againstTakeover(node.Status, request.Force); objection != "" {
			return fmt.Errorf("node %d was not promoted: %s", request.Node, objection)
		}
		// The server refuses the request if the time runs out.
		_, _ = a.awaitStatus(ctx, node.Dialed, disconnectWait, func(st *api.Status) bool {
			return st.Standby == nil || !st.Standby.ReachesCluster
		})
	}
	request.DryRun = true
	plan, err := a.callPromote(ctx, s, request)
	if err != nil {
		return err
	}
	action := fmt.Sprintf("Promote node %d, without the records %s", request.Node, missingRecords(plan.CompleteUpTo))
	if request.Mode != api.ModeTakeover {
		action = fmt.Sprintf("Use node %d for a drill, after which it is no standby any more", request.Node)
	}
	if err := a.Confirm(ctx, s, yes, action); err != nil {
		return err
	}
	request.DryRun = false
	if _, err := a.callPromote(ctx, s, request); err != nil && !errors.Is(err, client.ErrMaybeApplied) {
		return err
	}
	return a.awaitPromotion(ctx, node.Dialed, node.Status)
}

// explainNoStandby returns the error for a request to promote the only node of s, whose status st shows no standby.
func (a *app) explainNoStandby(ctx context.Context, s cli.Server, st *api.Status, request api.PromoteRequest) error {
	if st.Promotion != nil && st.Promotion.Mode != api.ModeTakeover {
		return fmt.Errorf("node %d was used for a drill, and cannot take over: promote another standby; if there is "+
			`none, stop the node and the first site, and run "zue-server restore <data_dir> <new_data_dir>"`,
			request.Node)
	}
	// Only administrators see the whole status.
	request.DryRun = true
	if _, err := a.callPromote(ctx, s, request); cli.IsCode(err, wire.CodeForbidden) {
		return err
	}
	return fmt.Errorf("node %d is not a standby: if it is a voter whose majority is lost for good, "+
		`stop it, and run "zue-server recover"`, request.Node)
}

// againstTakeover returns a reason not to let the standby with this status replace its cluster, or "".
func (poll *statusPoll) againstTakeover(standby *api.Status, force bool) string {
	// A leader that is cut off from its majority steps down by itself.
	if leader := poll.Leader; leader != nil && leader.Cluster.ID == standby.Cluster.ID {
		return fmt.Sprintf(`node %d still leads the cluster: use "cluster switch", which loses nothing, `+
			"or --drill to rehearse; if the first site is beyond repair, stop its nodes", leader.Cluster.Node)
	}
	for _, n := range poll.Nodes {
		if p, promoted := errors.AsType[*health.PromotedError](n.Err); promoted && p.Mode == api.ModeTakeover {
			return fmt.Sprintf("node %d was promoted already: add this node to its cluster", n.ID)
		}
		if cli.IsCode(n.Err, wire.CodeUnauthenticated) {
			return fmt.Sprintf("node %d is running, but refuses this client, so it is unknown whether the cluster "+
				"still works: pass the cluster secret in --key-file", n.ID)
		}
	}
	if force {
		return ""
	}
	for _, n := range poll.Nodes {
		switch {
		case n.Status == nil && slices.Contains(standby.Cluster.Standbys, n.ID) && !n.IsDrill():
			return fmt.Sprintf("standby %d does not respond, so it may have newer records: start it, "+
				"or make sure that nobody has promoted it, and pass --force", n.ID)
		case n.Status != nil && n.Status.Cluster.ID == standby.Cluster.ID && health.HasNewerLog(n.Status, standby):
			return fmt.Sprintf("node %d has newer records: promote that node, or pass --force", n.ID)
		}
	}
	return ""
}

// callPromote sends a request to the only node of s.
func (a *app) callPromote(ctx context.Context, s cli.Server, request api.PromoteRequest) (api.PromotePlan, error) {
	var plan api.PromotePlan
	err := a.WithClient(ctx, s, s.Reading(), func(ctx context.Context, c *client.Client) (err error) {
		plan, err = client.Call(ctx, c, api.Promote, request)
		return err
	})
	return plan, err
}

// awaitStatus polls the node at an address until done accepts its status, and returns that status. After the timeout,
// it returns an error, and the last status if there was one.
func (a *app) awaitStatus(
	ctx context.Context, address string, timeout time.Duration, done func(*api.Status) bool,
) (last *api.Status, err error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for {
		st, err := a.statusAt(ctx, address, timeout)
		if err == nil {
			if last = &st.Status; done(last) {
				return last, nil
			}
		}
		if pauseErr := cli.Pause(ctx, cli.ElectionPoll); pauseErr != nil {
			return last, cmp.Or(err, pauseErr)
		}
	}
}

// awaitPromotion waits until the standby at an address, which had the status before, leads a new cluster.
func (a *app) awaitPromotion(ctx context.Context, address string, before *api.Status) error {
	started := time.Now()
	var failure string
	st, err := a.awaitStatus(ctx, address, a.Timeout, func(st *api.Status) bool {
		// The warning of an earlier attempt lasts until the node restarts its components.
		hasRestarted := st.Uptime <= time.Since(started).Seconds()+1
		for _, w := range st.Warnings {
			if hasRestarted && strings.HasPrefix(w, api.PromotionFailed) {
				failure = w
			}
		}
		return failure != "" || st.Promotion != nil && st.Cluster.ID != before.Cluster.ID
	})
	if err != nil {
		return fmt.Errorf("node %d has not finished its promotion: look at its log, and run the command again: %w",
			before.Cluster.Node, err)
	}
	if failure != "" {
		return errors.New(failure)
	}
	isMarked := func(st *api.Status) bool {
		return st.Promotion != nil && (!st.Promotion.MarkPending || st.Bucket == nil)
	}
	if marked, err := a.awaitStatus(ctx, address, markWait, isMarked); err == nil {
		st = marked
	}
	return a.printPromoted(st)
}

// missingRecords describes the records that a log may not have, if it has all that were acknowledged before a time.
func missingRecords(completeUpTo time.Time) string {
	if completeUpTo.IsZero() {
		return "that it has not received"
	}
	return "appended after " + completeUpTo.Format(time.RFC3339)
}

// printPromoted prints the outcome of a promotion, and what to do next. st is the promoted node's status.
func (a *app) printPromoted(st *api.Status) error {
	p := st.Promotion
	var text strings.Builder
	fmt.Fprintf(&text, "node %d leads the new cluster %s\n", st.Cluster.Node, st.Cluster.ID)
	fmt.Fprintf(&text, "records and changes of users %s may be missing; the old log ends at global offset %d\n",
		missingRecords(p.CompleteUpTo), p.EndOffset)
	if st.Bucket != nil {
		fmt.Fprintf(&text, "the backup continues in %s\n", st.Bucket.Location)
	}
	if p.MarkPending {
		text.WriteString("the old cluster's backup is not marked yet, so the old nodes cannot learn of this " +
			`from the bucket: see "zue-client status"` + "\n")
	}
	if p.Mode == api.ModeTakeover {
		text.WriteString("next: restart transactional producers, and add nodes, because this is the only copy\n")
	} else {
		fmt.Fprintf(&text, "this is a drill: afterwards, stop the node, and run \"zue-client cluster remove %d\" "+
			"at the first site, unless you have cloned the node from a standby that is still running\n", st.Cluster.Node)
	}
	return a.Print(text.String(), struct {
		Cluster string `json:"cluster"`
		Node    uint16 `json:"node"`
		*api.PromotionStatus
	}{st.Cluster.ID, st.Cluster.Node, p})
}
