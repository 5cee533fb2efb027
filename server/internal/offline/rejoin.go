package offline

import (
	"context"
	"fmt"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/cluster"
)

func rejoinCommand() *cobra.Command {
	cmd, _ := dirCommand("rejoin <data_dir>", "Return a server to the cluster whose log it has lost",
		`rejoin is for a server that refuses to start because its address belongs to a member of an earlier cluster,
or because its cluster has continued without records that the server knows to be committed,
or because a promoted standby has replaced its cluster.
At its next start, the server joins that cluster and copies its records.

The server's current log is kept in <data_dir>/old.`,
		"  zue-server rejoin /var/lib/zue", []string{"data_dir"}, (*rebuilder).rejoin)
	return cmd
}

// rejoin implements "zue-server rejoin": it moves aside a log that conflicts with an earlier cluster, so that the
// server joins that cluster at its next start.
func (r *rebuilder) rejoin(_ context.Context, dirs []string) error {
	old, err := server.Rejoin(dirs[0])
	if err != nil {
		return err
	}
	r.report = map[string]any{"data_dir": dirs[0], "changed": true, "old_dir": old}
	// The file with the refusal has moved with the log.
	if refusal, _ := cluster.ReadRefusal(old); refusal != nil && refusal.Promotion != nil {
		fmt.Fprintf(r.out,
			`Done: start the server with --join %d or its cluster.conf. It waits until you add it to cluster %016x.
If the node is at the site of the promoted node, add it as a voter, and otherwise as a standby:
  zue-client cluster add %[1]d <host:port> --nodes <promoted node>
  zue-client cluster add %[1]d <host:port> --standby --nodes <promoted node>
To list and export the records that the new cluster does not have, run:
  zue-server leftovers %[3]s
`, refusal.Node, refusal.Cluster, old)
		return nil
	}
	fmt.Fprintf(r.out,
		`Done: the server joins the earlier cluster at its next start. It needs that cluster's secret, if there is one.
Start it with --join <id> or a cluster.conf with all nodes, so that it rejoins by itself the next time.
The cluster does not have the records that this server has acknowledged on its own. To read them, run:
  zue-server restore %s <new_data_dir>
`, old)
	return nil
}

func staySeparateCommand() *cobra.Command {
	cmd, _ := dirCommand("stay-separate <data_dir>", "Confirm that a server is meant to be in a new cluster",
		`stay-separate is for a server that refuses to serve because an earlier cluster has used its address or its bucket.
The server keeps its log, and ignores that cluster's nodes. It still refuses a bucket that is in use.

It also lets a server continue after a standby was promoted by mistake. Stop the promoted cluster first.`,
		"  zue-server stay-separate /var/lib/zue", []string{"data_dir"}, (*rebuilder).staySeparate)
	return cmd
}

// staySeparate implements "zue-server stay-separate": it lets a server keep its own log although an earlier cluster has
// used its address or its bucket.
func (r *rebuilder) staySeparate(_ context.Context, dirs []string) error {
	refusal, _ := cluster.ReadRefusal(dirs[0]) // StaySeparate reports the error, and deletes the file
	if err := server.StaySeparate(dirs[0]); err != nil {
		return err
	}
	r.result.Changed = true
	if refusal != nil && refusal.Promotion != nil {
		r.printUndoOfPromotion(dirs[0], refusal.Promotion)
		return nil
	}
	fmt.Fprintln(r.out, "Done: start the server again. If the earlier cluster still runs, "+
		"remove this address from it with \"zue-client cluster remove\".")
	return nil
}

// printUndoOfPromotion tells the operator what else is needed for the cluster of the log in dir to continue after the
// mistaken promotion p.
func (r *rebuilder) printUndoOfPromotion(dir string, p *catalog.Promotion) {
	fmt.Fprintf(r.out, `Done: this node ignores the promotion. Before you start it again:
- Stop cluster %016x for good, because it stops this cluster again whenever it runs. The records that it has
  accepted are only in its own log: export them with "zue-server leftovers --from-offset %d".
- Run stay-separate on each other node that has stopped because of the promotion.
`, p.Cluster, p.End.Offset)
	name, _ := os.ReadFile(filepath.Join(dir, server.BucketFile)) // a node without a bucket has no such file
	if p.HadBucket || len(name) > 0 {
		fmt.Fprintln(r.out, `Uploads and tiering stay paused until you delete the object that "zue-client status" names.`)
	}
	fmt.Fprintln(r.out, `Then remove the promoted node with "zue-client cluster remove", `+
		"and add it again with an empty data directory.")
}
