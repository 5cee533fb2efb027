package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/net/wire"
)

func (a *app) statusCommand() *cobra.Command {
	var check bool
	cmd := &cobra.Command{
		Use:   "status <host> <port>",
		Short: "Show the nodes of a cluster, or a single server, and warn of problems",
		Long: `status shows the nodes of a cluster, or a single server, and warns of problems. It also shows the topics
with the most bytes per second.`,
		Example: `  zue-client status 127.0.0.1 9000
  zue-client status 127.0.0.1 9000 --check || echo "look at the log server"`,
		Args: wantArgs("host", "port"),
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
		text, healthy = a.statusText(asked), asked.Failed == "" && len(asked.Warnings) == 0
	case err != nil:
		return err
	default:
		warnings := sv.printableWarnings()
		if healthy = len(warnings) == 0; a.json {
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
	var b bytes.Buffer
	w := tabwriter.NewWriter(&b, 0, 0, 2, ' ', 0)
	line := func(name, format string, args ...any) { fmt.Fprintf(w, name+"\t"+format+"\n", args...) }
	line("server", "%s", printable(st.Address))
	line("role", "%s", printable(st.Role))
	line("version", "%s, storage %s, protocol %d", printable(st.Version), printable(st.Storage), st.Protocol)
	line("format level", "%d; the program knows levels up to %d", st.FormatLevel, st.MaxFormatLevel)
	line("up for", "%v", time.Duration(st.Uptime*float64(time.Second)).Round(time.Second))
	line("records", "%d; first offset %d, next offset %d", st.EndOffset-st.FirstOffset, st.FirstOffset, st.EndOffset)
	line("entries", "last index %d, durable up to %d", st.LastIndex, st.DurableIndex)
	line("files", "%d segments, %d bytes", st.Segments, st.FileBytes)
	line("batches", "%d bytes live, %d bytes removed but still on disk", st.LiveBytes, st.DeadBytes)
	line("sync", "%s: %s", printable(st.Sync), printable(st.SyncMeaning))
	line("connections", "%d of at most %d", st.Connections, st.MaxConnections)
	for _, warning := range st.Warnings {
		line("WARNING", "%s", printable(warning))
	}
	if st.Failed != "" {
		line("FAILED", "%s", printable(st.Failed))
	}
	_ = w.Flush() // cannot fail: b is in memory
	writeTopics(&b, &st.Topics)
	return b.Bytes()
}

// writeTopics writes a table of the busiest topics, unless there is only the default one.
func writeTopics(b *bytes.Buffer, t *wire.TopicsStatus) {
	if t.Count <= 1 {
		return
	}
	which := ""
	if len(t.Busiest) < t.Count {
		which = "; the busiest"
	}
	fmt.Fprintf(b, "\n%d topics with %d partitions%s:\n", t.Count, t.Partitions, which)
	w := tabwriter.NewWriter(b, 0, 0, 2, ' ', 0)
	fmt.Fprintln(w, "topic\trecords\tbytes\trecords/s\tbytes/s")
	for _, topic := range t.Busiest {
		fmt.Fprintf(w, "%s\t%d\t%d\t%.1f\t%.0f\n", printable(topic.Name), topic.Records, topic.Bytes, topic.RecordsPerSecond, topic.BytesPerSecond)
	}
	_ = w.Flush() // cannot fail: b is in memory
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
	var b bytes.Buffer
	if sv.Leader != nil {
		c := sv.Leader.Cluster
		fmt.Fprintf(&b, "cluster %s: node %d leads in term %d; %d of %d voters are in sync, appends need %d; format level %d\n\n",
			printable(c.ID), c.Node, c.Term, sv.InSync(), len(c.Voters), c.Quorum, sv.Leader.FormatLevel)
	}
	w := tabwriter.NewWriter(&b, 0, 0, 2, ' ', 0)
	fmt.Fprintln(w, "node\taddress\trole\tterm\tfirst\tcommitted\tend\tlag\tin sync\tlast contact\tversion\tmax level")
	for i := range sv.Nodes {
		n := &sv.Nodes[i]
		fmt.Fprintf(w, "%d\t%s\t", n.ID, orDash(printable(n.Address)))
		lag, inSync, contact := sv.asReplica(n.ID)
		if n.Status == nil {
			fmt.Fprintf(w, "no answer\t-\t-\t-\t-\t%s\t%s\t%s\t-\t-\n", lag, inSync, contact)
			continue
		}
		st := n.Status
		fmt.Fprintf(w, "%s\t%d\t%d\t%d\t%d\t%s\t%s\t%s\t%s\t%d\n", printable(st.Role), st.Cluster.Term,
			st.FirstOffset, st.CommittedOffset, st.EndOffset, lag, inSync, contact, printable(st.Version), st.MaxFormatLevel)
	}
	_ = w.Flush() // cannot fail: b is in memory
	if st := sv.anyStatus(); st != nil {
		fmt.Fprintf(&b, "\nnode %d has %d bytes live, %d bytes removed but still on disk\n", st.Cluster.Node, st.LiveBytes, st.DeadBytes)
		writeTopics(&b, &st.Topics)
	}
	if len(warnings) > 0 {
		fmt.Fprintln(&b)
	}
	for _, warning := range warnings {
		fmt.Fprintf(&b, "WARNING: %s\n", warning)
	}
	return b.Bytes()
}

// anyStatus returns the status of the leader or, without one, of the first node that has answered.
func (sv *survey) anyStatus() *wire.Status {
	st := sv.Leader
	for i := 0; st == nil && i < len(sv.Nodes); i++ {
		st = sv.Nodes[i].Status
	}
	return st
}

func orDash(s string) string {
	if s == "" {
		return "-"
	}
	return s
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
	lag, inSync = "unknown", "no"
	if r.Lag != nil {
		lag = strconv.FormatUint(*r.Lag, 10)
	}
	if r.InSync {
		inSync = "yes"
	}
	return lag, inSync, (time.Duration(r.LastContactMillis) * time.Millisecond).String() + " ago"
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

// jsonLine returns result as a line of JSON. Encoding must not fail.
func jsonLine(result any) []byte {
	var b bytes.Buffer
	e := json.NewEncoder(&b)
	e.SetEscapeHTML(false) // keep "<" readable
	_ = e.Encode(result)
	return b.Bytes()
}
