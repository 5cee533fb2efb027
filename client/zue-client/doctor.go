package main

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
)

// finding is a problem that doctor has found. Urgent ones come first.
type finding struct {
	Urgent  bool   `json:"urgent"` // data or availability is at risk now
	Problem string `json:"problem"`
}

const (
	// maxClockDifference is how far the clocks of two nodes may differ. Retention tolerates more, but timestamps become
	// confusing.
	maxClockDifference = 5 * time.Second
	// recentLimit is how long doctor reports a limit that has refused or delayed a client.
	recentLimit = time.Hour
	// A disk with less free space than a tenth is a problem, and one with less than a twentieth an urgent one.
	lowDisk, urgentDisk = 10, 20
)

func (a *app) doctorCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "doctor <host> <port>",
		Short: "Look for problems of a cluster, and say what to do",
		Long: `doctor asks all nodes of a cluster, or a single server, for their state, and looks for problems: nodes that
do not answer or lag behind, damage, full disks, limits that clients have reached in the last hour, and
clocks, settings or versions that differ. It prints the most urgent ones first. The exit code is 1 if one is
urgent.`,
		Example: `  zue-client doctor 127.0.0.1 9000`,
		Args:    wantArgs("host", "port"),
		RunE: func(cmd *cobra.Command, args []string) error {
			s, err := a.parseServer(cmd, args[0], args[1])
			if err != nil {
				return err
			}
			return a.doctor(cmd.Context(), s)
		},
	}
}

func (a *app) doctor(ctx context.Context, s server) error {
	sv, _, err := a.surveyAny(ctx, s)
	if err != nil {
		return err
	}
	found := sv.examine()
	slices.SortStableFunc(found, func(x, y finding) int {
		if x.Urgent == y.Urgent {
			return 0
		} else if x.Urgent {
			return -1
		}
		return 1
	})
	var text strings.Builder
	for i := range found {
		f := &found[i]
		if f.Problem = printable(f.Problem); f.Urgent {
			text.WriteString("URGENT: ")
		}
		fmt.Fprintf(&text, "%s\n", f.Problem)
	}
	if len(found) == 0 {
		fmt.Fprintf(&text, "no problems found on %d nodes\n", len(sv.nodes))
	}
	err = a.print(text.String(), struct {
		Problems []finding `json:"problems"`
	}{append([]finding{}, found...)})
	if err == nil && len(found) > 0 && found[0].Urgent {
		return errReported
	}
	return err
}

// examine returns all problems.
func (sv *survey) examine() (found []finding) {
	for _, w := range sv.warnings() {
		found = append(found, finding{true, w})
	}
	add := func(urgent bool, format string, args ...any) {
		found = append(found, finding{urgent, fmt.Sprintf(format, args...)})
	}
	for _, n := range sv.nodes {
		if n.status == nil {
			continue
		}
		h := n.status.Host
		if h.DiskBytes > 0 && h.FreeBytes < h.DiskBytes/lowDisk {
			add(h.FreeBytes < h.DiskBytes/urgentDisk, "node %d: the disk has only %s of %s left: shorten the retention of large topics, trim them, or use a larger disk",
				n.node, humanize.IBytes(uint64(h.FreeBytes)), humanize.IBytes(uint64(h.DiskBytes)))
		}
		for _, l := range n.status.Limits {
			if ago := time.Duration(l.SecondsAgo) * time.Second; l.Count > 0 && ago < recentLimit {
				add(false, "node %d: %s (limit %s: %d times since the start, last %v ago)", n.node, l.Problem, l.Name, l.Count, ago)
			}
		}
		if least := uint64(n.status.MaxConnections + 2*n.status.Segments + 100); h.MaxFiles > 0 && h.MaxFiles < least {
			add(false, "node %d: it may open only %d files, and needs up to %d: raise the limit (ulimit -n, or LimitNOFILE in its systemd unit)", n.node, h.MaxFiles, least)
		}
	}
	return append(append(found, sv.lagging()...), sv.differences()...)
}

// lagging returns the members that are not in sync.
func (sv *survey) lagging() (found []finding) {
	if sv.leader == nil {
		return nil
	}
	for i := range sv.leader.Cluster.Replicas {
		r := &sv.leader.Cluster.Replicas[i]
		if n := sv.view(r.Node); r.InSync || n == nil || n.status == nil {
			continue // a node that does not answer is a finding already
		}
		lag := "an unknown number of"
		if r.Lag != nil {
			lag = fmt.Sprint(*r.Lag)
		}
		found = append(found, finding{false, fmt.Sprintf("node %d lacks %s records: if this lasts, look at its disk and its network", r.Node, lag)})
	}
	return found
}

// differences returns what should be equal on all nodes, and is not.
func (sv *survey) differences() (found []finding) {
	differ := func(what, advice string, value func(*client.Status) string) {
		nodes := map[string][]string{}
		for _, n := range sv.nodes {
			if n.status != nil {
				v := value(n.status)
				nodes[v] = append(nodes[v], fmt.Sprint(n.node))
			}
		}
		if len(nodes) > 1 {
			var parts []string
			for _, v := range slices.Sorted(maps.Keys(nodes)) {
				parts = append(parts, fmt.Sprintf("%s on node %s", v, strings.Join(nodes[v], ", ")))
			}
			found = append(found, finding{false, fmt.Sprintf("%s differs: %s: %s", what, strings.Join(parts, "; "), advice)})
		}
	}
	differ("the version", "install the same release on all nodes", func(st *client.Status) string { return st.Version })
	settings := map[string]bool{}
	var first, last time.Duration // of the clocks, compared with this machine's
	known := false
	for _, n := range sv.nodes {
		if n.status == nil {
			continue
		}
		for name := range n.status.Host.Settings {
			settings[name] = true
		}
		d := time.UnixMilli(n.status.Host.Now).Sub(n.status.Received)
		if !known {
			first, last, known = d, d, true
		}
		first, last = min(first, d), max(last, d)
	}
	for _, name := range slices.Sorted(maps.Keys(settings)) {
		label := name
		if !strings.HasSuffix(name, " in cluster.conf") {
			label = "--" + name
		}
		differ(label, "use the same value on all nodes", func(st *client.Status) string { return cmp.Or(st.Host.Settings[name], "not set") })
	}
	if last-first > maxClockDifference {
		found = append(found, finding{false, fmt.Sprintf("the clocks of the nodes differ by %v: set up a time service such as chrony on all of them", (last - first).Round(time.Second))})
	}
	return found
}
