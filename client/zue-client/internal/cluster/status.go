package cluster

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

func (a *app) statusCommand() *cobra.Command {
	var check bool
	cmd := &cobra.Command{
		Use:   "status",
		Short: "Show the status of a cluster or a single server",
		Long: `status shows the status of each node of a cluster, or of a single server, and warns about problems. It also
lists the topics with the highest throughput.`,
		Example: `  zue-client status
  zue-client status --check || echo "look at the log server"`,
		Args: cli.WantArgs(),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			return a.status(cmd.Context(), s, check)
		}),
	}
	cmd.Flags().BoolVar(&check, "check", false, "exit with code 1 if there are warnings")
	return cmd
}

// status prints the status of a cluster or a single server. If check is set, any warning makes the command exit with
// code 1.
func (a *app) status(ctx context.Context, s cli.Server, check bool) error {
	poll, asked, err := a.pollCluster(ctx, s)
	var text []byte
	var healthy bool
	switch {
	case asked.Restricted && check:
		return errMayNotMonitor
	case asked.Restricted:
		a.Warn("%v", errMayNotMonitor)
		text = a.restrictedText(asked)
	case errors.Is(err, errNoCluster): // a single server, whose status is valid despite the error
		asked.Warnings = append(asked.Warnings, health.BucketWarnings(asked.Bucket)...)
		text = a.statusText(asked)
		healthy = asked.Failed == "" && len(asked.Warnings) == 0
	case err != nil:
		return err
	default:
		warnings := poll.printableWarnings()
		healthy = len(warnings) == 0
		if a.JSON {
			text = poll.json(warnings)
		} else {
			text = poll.text(warnings)
		}
	}
	if _, err := a.Stdout.Write(text); err != nil {
		return fmt.Errorf("print the status: %w", cli.OutputError(err))
	}
	if check && !healthy {
		return program.ErrReported
	}
	return nil
}

// errMayNotMonitor keeps a command from calling a cluster healthy because the user cannot see its problems.
var errMayNotMonitor = errors.New("this user cannot see the cluster's health: that needs the role " + api.MonitorRole)

// restrictedText formats the status that a user gets who may not monitor the cluster.
func (a *app) restrictedText(st client.Status) []byte {
	if a.JSON {
		return jsonOfOne(st)
	}
	var t cli.Table
	t.Add("server\t%s", cli.Printable(st.Address))
	t.Add("role\t%s", cli.Printable(st.Role))
	t.Add("version\t%s", cli.Printable(st.Version))
	if len(st.Topics.Busiest) > 0 {
		t.Add("\nyour topics among the busiest:")
		addBusiest(&t, st.Topics.Busiest)
	}
	return []byte(t.String())
}

// statusText formats the status of a single server as a table, or as JSON with --json.
func (a *app) statusText(st client.Status) []byte {
	if a.JSON {
		return jsonOfOne(st)
	}
	var t cli.Table
	t.Add("server\t%s", cli.Printable(st.Address))
	t.Add("role\t%s", cli.Printable(st.Role))
	t.Add("version\t%s, storage %s, protocol %d", cli.Printable(st.Version), cli.Printable(st.Storage), st.Protocol)
	t.Add("format level\t%d; the program knows levels up to %d", st.FormatLevel, st.MaxFormatLevel)
	t.Add("up for\t%s", units.Duration(time.Duration(st.Uptime)*time.Second))
	t.Add("records\t%d; first offset %d, next offset %d", st.EndOffset-st.FirstOffset, st.FirstOffset, st.EndOffset)
	t.Add("entries\tlast index %d, durable up to %d", st.LastIndex, st.DurableIndex)
	t.Add("files\t%s, %s", units.Count(st.Segments, "segment"), units.Size(st.FileBytes))
	t.Add("batches\t%s live, %s removed but still on disk", units.Size(st.LiveBytes), units.Size(st.DeadBytes))
	t.Add("sync\t%s: %s", cli.Printable(st.Sync), cli.Printable(st.SyncMeaning))
	t.Add("connections\t%d of at most %d", st.Connections, st.MaxConnections)
	for _, warning := range st.Warnings {
		t.Add("WARNING\t%s", cli.Printable(warning))
	}
	if st.Failed != "" {
		t.Add("FAILED\t%s", cli.Printable(st.Failed))
	}
	addPromotion(&t, st.Promotion)
	addBucket(&t, st.Bucket)
	addTransactions(&t, &st.Transactions)
	addTopics(&t, &st.Topics)
	return []byte(t.String())
}

// addStandbys adds a line for each standby, with its lag according to the leader, and the time up to which the standby
// itself knows its log to be complete. After the loss of the first site, only that time is known.
func (poll *statusPoll) addStandbys(t *cli.Table) {
	for _, id := range poll.Standbys() {
		line := fmt.Sprintf("standby %d is behind by %s", id, health.StandbyLag(poll.Replica(id)))
		switch own := poll.OwnStandbyStatus(id); {
		case own == nil:
		case !own.Complete:
			line += "; it cannot be promoted until it has copied the log"
		case !own.CompleteUpTo.IsZero():
			line += "; its log is complete up to " + own.CompleteUpTo.Format(time.RFC3339)
		}
		t.Add("%s", line)
	}
}

// addPromotion adds the origin of a cluster that a promotion has formed. p may be nil.
func addPromotion(t *cli.Table, p *api.PromotionStatus) {
	if p == nil {
		return
	}
	t.Add("promoted from cluster %s (%s) at global offset %d; that cluster's records %s may be missing",
		cli.Printable(p.FormerCluster), cli.Printable(p.Mode), p.EndOffset, missingRecords(p.CompleteUpTo))
	if p.MarkPending {
		t.Add("%s", health.MarkPendingProblem)
	}
}

// addBucket adds the state of the continuous backup, if the server has one.
func addBucket(t *cli.Table, b *api.BucketStatus) {
	if b == nil {
		return
	}
	name := cli.Printable(b.Location)
	lag := units.Duration(time.Duration(b.LagSeconds) * time.Second)
	switch {
	case !b.Uploading:
		t.Add("bucket %s: only a leader uploads", name)
	case b.NeedsBaseBackup:
		t.Add("bucket %s is waiting for a base backup; lag %s", name, lag)
	case b.EndOffset == 0: // the log is empty, or the leader has not read the bucket
		t.Add("bucket %s: lag %s", name, lag)
	default:
		t.Add("bucket %s has all records before global offset %d; lag %s", name, b.EndOffset, lag)
	}
	if b.Problem != "" {
		t.Add("the last attempt to use the bucket has failed: %s", cli.Printable(b.Problem))
	}
	if b.Damage != "" {
		t.Add("the bucket is damaged: %s", cli.Printable(b.Damage))
	}
	addTier(t, &b.Tier)
	addDirect(t, &b.Tier.Direct)
}

// addDirect adds the state of the direct topics, if there are any.
func addDirect(t *cli.Table, st *api.DirectStatus) {
	if st.Topics > 0 {
		t.Add("direct: %s, whose records are only in the bucket", units.Count(st.Topics, "topic"))
	}
	if st.FoldersToCopy > 0 {
		t.Add("the former bucket is still needed, with %s of direct topics left to copy",
			units.Count(st.FoldersToCopy, "folder"))
	}
	if st.Problem != "" {
		t.Add("copying or deleting bundles has failed: %s", cli.Printable(st.Problem))
	}
}

// addTier adds the state of the tiered topics, if there are any.
func addTier(t *cli.Table, st *api.TierStatus) {
	if st.Objects > 0 || st.BacklogBytes > 0 {
		t.Add("tiered: %s in %s; %s wait for an upload; lag %s",
			units.Size(st.Bytes), units.Count(st.Objects, "object"),
			units.Size(st.BacklogBytes), units.Duration(time.Duration(st.LagSeconds)*time.Second))
	}
	if st.ObjectsToCopy > 0 {
		t.Add("the former bucket is still needed, with %s left to copy", units.Count(st.ObjectsToCopy, "object"))
	}
	if st.Problem != "" {
		t.Add("tiering has failed: %s", cli.Printable(st.Problem))
	}
	if st.ReadProblem != "" {
		t.Add("the last read of records in the bucket has failed: %s", cli.Printable(st.ReadProblem))
	}
}

// addTransactions adds a line if a transaction is open.
func addTransactions(t *cli.Table, st *api.TransactionsStatus) {
	if st.Oldest == nil {
		return
	}
	name := "" // the server omits the id if the user is not allowed to see it
	if st.Oldest.ID != "" {
		name = fmt.Sprintf(", %q,", st.Oldest.ID)
	}
	t.Add("open transactions: %d; the oldest%s began %s ago",
		st.Open, name, units.Duration(time.Duration(st.Oldest.AgeSeconds)*time.Second))
}

// addTopics adds the busiest topics to the output of status, unless the built-in topic "default" is the only one.
func addTopics(t *cli.Table, topics *api.TopicsStatus) {
	if topics.Count <= 1 {
		return
	}
	which := ""
	if len(topics.Busiest) < topics.Count {
		which = "; the busiest"
	}
	t.Add("\n%s with %s%s:", units.Count(topics.Count, "topic"), units.Count(topics.Partitions, "partition"), which)
	addBusiest(t, topics.Busiest)
}

func addBusiest(t *cli.Table, topics []api.TopicStatus) {
	t.Add("topic\trecords\tbytes\trecords/s\tbytes/s")
	for _, topic := range topics {
		t.Add("%s\t%d\t%s\t%.1f\t%s",
			cli.Printable(topic.Name), topic.Records, units.Size(topic.Bytes), topic.RecordsPerSecond,
			units.Size(int64(topic.BytesPerSecond)))
	}
}

// printableWarnings returns the warnings, each as one short line.
func (poll *statusPoll) printableWarnings() []string {
	warnings := poll.Warnings()
	for i, w := range warnings {
		warnings[i] = cli.Printable(w)
	}
	return warnings
}

// text returns a table of the nodes, and the warnings.
func (poll *statusPoll) text(warnings []string) []byte {
	var t cli.Table
	if poll.Leader != nil {
		c := poll.Leader.Cluster
		t.Add("cluster %s: node %d leads in term %d; %s, appends need %d; format level %d\n",
			cli.Printable(c.ID), c.Node, c.Term, health.VotersInSync(poll.InSync(), len(c.Voters)),
			c.Quorum, poll.Leader.FormatLevel)
	}
	t.Add("node\taddress\trole\tterm\tfirst\tcommitted\tend\tlag\tin sync\tlast contact\tversion\tmax level")
	for i := range poll.Nodes {
		n := &poll.Nodes[i]
		address := cmp.Or(cli.Printable(n.Address), "-")
		lag, inSync, contact := poll.replicaColumns(n.ID)
		if n.Status == nil {
			t.Add("%d\t%s\tno response\t-\t-\t-\t-\t%s\t%s\t%s\t-\t-", n.ID, address, lag, inSync, contact)
			continue
		}
		st := n.Status
		t.Add("%d\t%s\t%s\t%d\t%d\t%d\t%d\t%s\t%s\t%s\t%s\t%d", n.ID, address, cli.Printable(st.Role), st.Cluster.Term,
			st.FirstOffset, st.CommittedOffset, st.EndOffset, lag, inSync, contact,
			cli.Printable(st.Version), st.MaxFormatLevel)
	}
	if st := poll.anyStatus(); st != nil {
		t.Add("\nnode %d has %s live, %s removed but still on disk",
			st.Cluster.Node, units.Size(st.LiveBytes), units.Size(st.DeadBytes))
		poll.addStandbys(&t)
		addPromotion(&t, st.Promotion)
		addBucket(&t, st.Bucket)
		addTransactions(&t, &st.Transactions)
		addTopics(&t, &st.Topics)
	}
	if len(warnings) > 0 {
		t.Add("")
	}
	for _, warning := range warnings {
		t.Add("WARNING: %s", warning)
	}
	return []byte(t.String())
}

// anyStatus returns the status of the leader or, if there is no leader, of the first node that has responded.
func (poll *statusPoll) anyStatus() *api.Status {
	st := poll.Leader
	for i := 0; st == nil && i < len(poll.Nodes); i++ {
		st = poll.Nodes[i].Status
	}
	return st
}

// replicaColumns returns a node's "lag", "in sync" and "last contact" cells for the status table, as the leader sees
// it.
func (poll *statusPoll) replicaColumns(node uint16) (lag, inSync, contact string) {
	if poll.Leader != nil && poll.Leader.Cluster.Node == node {
		return "-", "yes", "-"
	}
	r := poll.Replica(node)
	if r == nil {
		return "-", "-", "-"
	}
	lag = "unknown"
	if r.Lag != nil {
		lag = strconv.FormatUint(*r.Lag, 10)
	}
	return lag, cli.YesOrNo(r.InSync), units.Duration(time.Duration(r.LastContactMillis)*time.Millisecond) + " ago"
}

// jsonOfOne returns the output of "status --json" if only one node was asked. It has the same shape as that of a whole
// cluster, so that a script keeps working when a single server grows.
func jsonOfOne(st client.Status) []byte {
	node := health.Node{Address: st.Address}
	if st.Cluster != nil {
		node.ID = st.Cluster.Node
	}
	setStatus(&node, &st)
	poll := statusPoll{health.NewCluster([]health.Node{node})}
	return poll.json(st.Warnings)
}

// json returns the output of "status --json": the leader's id, the warnings, and each node's status or error.
func (poll *statusPoll) json(warnings []string) []byte {
	type node struct {
		Node    uint16          `json:"node"`
		Address string          `json:"address,omitempty"`
		Status  json.RawMessage `json:"status,omitempty"`
		Error   string          `json:"error,omitempty"`
	}
	result := struct {
		Leader   *uint16  `json:"leader"`
		Warnings []string `json:"warnings"`
		Nodes    []node   `json:"nodes"`
	}{Warnings: append([]string{}, warnings...)}
	if poll.Leader != nil {
		result.Leader = &poll.Leader.Cluster.Node
	}
	for _, n := range poll.Nodes {
		out := node{Node: n.ID, Address: n.Address}
		if n.Err != nil {
			out.Error = n.Err.Error()
		} else {
			out.Status = n.JSON
		}
		result.Nodes = append(result.Nodes, out)
	}
	return cli.JSONLine(result)
}
