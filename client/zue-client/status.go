package main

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
	"github.com/zue-log/zue/internal/health"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

func (a *app) statusCommand() *cobra.Command {
	var check bool
	cmd := &cobra.Command{
		Use:   "status",
		Short: "Show the nodes of a cluster, or a single server, and warn of problems",
		Long: `status shows the nodes of a cluster, or a single server, and warns of problems. It also shows the topics
with the most bytes per second.`,
		Example: `  zue-client status
  zue-client status --check || echo "look at the log server"`,
		Args: wantArgs(),
		RunE: a.onServer(func(cmd *cobra.Command, s server, args []string) error {
			return a.status(cmd.Context(), s, check)
		}),
	}
	cmd.Flags().BoolVar(&check, "check", false, "exit with code 1 if there are warnings")
	return cmd
}

func (a *app) status(ctx context.Context, s server, check bool) error {
	sv, asked, err := a.survey(ctx, s)
	var text []byte
	var healthy bool
	switch {
	case errors.Is(err, errNoCluster):
		asked.Warnings = append(asked.Warnings, health.BucketWarnings(asked.Bucket)...)
		text, healthy = a.statusText(asked), asked.Failed == "" && len(asked.Warnings) == 0
	case err != nil:
		return err
	default:
		warnings := sv.printableWarnings()
		healthy = len(warnings) == 0
		if a.json {
			text = sv.json(warnings)
		} else {
			text = sv.text(warnings)
		}
	}
	if _, err := a.stdout.Write(text); err != nil {
		return fmt.Errorf("print the status: %w", outputError(err))
	}
	if check && !healthy {
		return program.ErrReported
	}
	return nil
}

func (a *app) statusText(st client.Status) []byte {
	if a.json {
		return append(st.JSON, '\n')
	}
	var t table
	t.add("server\t%s", printable(st.Address))
	t.add("role\t%s", printable(st.Role))
	t.add("version\t%s, storage %s, protocol %d", printable(st.Version), printable(st.Storage), st.Protocol)
	t.add("format level\t%d; the program knows levels up to %d", st.FormatLevel, st.MaxFormatLevel)
	t.add("up for\t%s", units.Duration(time.Duration(st.Uptime)*time.Second))
	t.add("records\t%d; first offset %d, next offset %d", st.EndOffset-st.FirstOffset, st.FirstOffset, st.EndOffset)
	t.add("entries\tlast index %d, durable up to %d", st.LastIndex, st.DurableIndex)
	t.add("files\t%s, %s", units.Count(st.Segments, "segment"), units.Size(st.FileBytes))
	t.add("batches\t%s live, %s removed but still on disk", units.Size(st.LiveBytes), units.Size(st.DeadBytes))
	t.add("sync\t%s: %s", printable(st.Sync), printable(st.SyncMeaning))
	t.add("connections\t%d of at most %d", st.Connections, st.MaxConnections)
	for _, warning := range st.Warnings {
		t.add("WARNING\t%s", printable(warning))
	}
	if st.Failed != "" {
		t.add("FAILED\t%s", printable(st.Failed))
	}
	addBucket(&t, st.Bucket)
	addTransactions(&t, &st.Transactions)
	addTopics(&t, &st.Topics)
	return []byte(t.String())
}

// addBucket adds the state of the continuous backup, if the server has one.
func addBucket(t *table, b *api.BucketStatus) {
	if b == nil {
		return
	}
	name, lag := printable(b.Location), units.Duration(time.Duration(b.LagSeconds)*time.Second)
	switch {
	case !b.Uploading:
		t.add("bucket %s: only a leader uploads", name)
	case b.NeedsBase:
		t.add("bucket %s waits for a base; lag %s", name, lag)
	case b.EndOffset == 0: // the log is empty, or the leader has not read the bucket
		t.add("bucket %s: lag %s", name, lag)
	default:
		t.add("bucket %s has all records before global offset %d; lag %s", name, b.EndOffset, lag)
	}
	if b.Problem != "" {
		t.add("the last attempt to use the bucket has failed: %s", printable(b.Problem))
	}
	if b.Damage != "" {
		t.add("the bucket is damaged: %s", printable(b.Damage))
	}
	addTier(t, &b.Tier)
}

// addTier adds the state of the tiered topics, if there are any.
func addTier(t *table, st *api.TierStatus) {
	if st.Objects > 0 || st.BacklogBytes > 0 {
		t.add("tiered: %s in %s; %s wait for an upload; lag %s", units.Size(st.Bytes), units.Count(st.Objects, "object"),
			units.Size(st.BacklogBytes), units.Duration(time.Duration(st.LagSeconds)*time.Second))
	}
	if st.Copying > 0 {
		t.add("the former bucket is still needed, with %s left to copy", units.Count(st.Copying, "object"))
	}
	if st.Problem != "" {
		t.add("tiering has failed: %s", printable(st.Problem))
	}
	if st.ReadProblem != "" {
		t.add("the last read of tiered records has failed: %s", printable(st.ReadProblem))
	}
}

// addTransactions adds a line if a transaction is open.
func addTransactions(t *table, st *api.TransactionsStatus) {
	if st.Oldest == nil {
		return
	}
	name := "" // the server omits the id if the user lacks the right to see it
	if st.Oldest.ID != "" {
		name = fmt.Sprintf(", %q,", st.Oldest.ID)
	}
	t.add("open transactions: %d; the oldest%s began %s ago", st.Open, name, units.Duration(time.Duration(st.Oldest.AgeSeconds)*time.Second))
}

// addTopics adds the busiest topics, unless there is only the default one.
func addTopics(t *table, topics *api.TopicsStatus) {
	if topics.Count <= 1 {
		return
	}
	which := ""
	if len(topics.Busiest) < topics.Count {
		which = "; the busiest"
	}
	t.add("\n%s with %s%s:", units.Count(topics.Count, "topic"), units.Count(topics.Partitions, "partition"), which)
	t.add("topic\trecords\tbytes\trecords/s\tbytes/s")
	for _, topic := range topics.Busiest {
		t.add("%s\t%d\t%s\t%.1f\t%s", printable(topic.Name), topic.Records, units.Size(topic.Bytes), topic.RecordsPerSecond, units.Size(int64(topic.BytesPerSecond)))
	}
}

// printableWarnings returns the warnings, each as one short line.
func (sv *survey) printableWarnings() []string {
	warnings := sv.Warnings()
	for i, w := range warnings {
		warnings[i] = printable(w)
	}
	return warnings
}

// text returns a table of the nodes, and the warnings.
func (sv *survey) text(warnings []string) []byte {
	var t table
	if sv.Leader != nil {
		c := sv.Leader.Cluster
		t.add("cluster %s: node %d leads in term %d; %s, appends need %d; format level %d\n",
			printable(c.ID), c.Node, c.Term, health.VotersInSync(sv.InSync(), len(c.Voters)), c.Quorum, sv.Leader.FormatLevel)
	}
	t.add("node\taddress\trole\tterm\tfirst\tcommitted\tend\tlag\tin sync\tlast contact\tversion\tmax level")
	for i := range sv.Nodes {
		n := &sv.Nodes[i]
		address := cmp.Or(printable(n.Address), "-")
		lag, inSync, contact := sv.asReplica(n.ID)
		if n.Status == nil {
			t.add("%d\t%s\tno answer\t-\t-\t-\t-\t%s\t%s\t%s\t-\t-", n.ID, address, lag, inSync, contact)
			continue
		}
		st := n.Status
		t.add("%d\t%s\t%s\t%d\t%d\t%d\t%d\t%s\t%s\t%s\t%s\t%d", n.ID, address, printable(st.Role), st.Cluster.Term,
			st.FirstOffset, st.CommittedOffset, st.EndOffset, lag, inSync, contact, printable(st.Version), st.MaxFormatLevel)
	}
	if st := sv.anyStatus(); st != nil {
		t.add("\nnode %d has %s live, %s removed but still on disk", st.Cluster.Node, units.Size(st.LiveBytes), units.Size(st.DeadBytes))
		addBucket(&t, st.Bucket)
		addTransactions(&t, &st.Transactions)
		addTopics(&t, &st.Topics)
	}
	if len(warnings) > 0 {
		t.add("")
	}
	for _, warning := range warnings {
		t.add("WARNING: %s", warning)
	}
	return []byte(t.String())
}

// anyStatus returns the status of the leader or, without one, of the first node that has answered.
func (sv *survey) anyStatus() *api.Status {
	st := sv.Leader
	for i := 0; st == nil && i < len(sv.Nodes); i++ {
		st = sv.Nodes[i].Status
	}
	return st
}

// asReplica returns the columns of the table that come from the leader's view of a node.
func (sv *survey) asReplica(node uint16) (lag, inSync, contact string) {
	if sv.Leader != nil && sv.Leader.Cluster.Node == node {
		return "-", "yes", "-"
	}
	r := sv.Replica(node)
	if r == nil {
		return "-", "-", "-"
	}
	lag = "unknown"
	if r.Lag != nil {
		lag = strconv.FormatUint(*r.Lag, 10)
	}
	return lag, yesOrNo(r.InSync), units.Duration(time.Duration(r.LastContactMillis)*time.Millisecond) + " ago"
}

// json returns the survey as a JSON object.
func (sv *survey) json(warnings []string) []byte {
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
	if sv.Leader != nil {
		result.Leader = &sv.Leader.Cluster.Node
	}
	for _, n := range sv.Nodes {
		out := node{Node: n.ID, Address: n.Address}
		if n.Err != nil {
			out.Error = n.Err.Error()
		} else {
			out.Status = n.JSON
		}
		result.Nodes = append(result.Nodes, out)
	}
	return jsonLine(result)
}
