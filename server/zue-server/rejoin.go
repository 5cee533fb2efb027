package main

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/server"
)

func rejoinCommand() *cobra.Command {
	cmd, _ := dirCommand("rejoin <data_dir>", "Return a server to the cluster whose log it has lost",
		`rejoin is for a server that refuses to start because its address belongs to a member of an earlier cluster,
or because its cluster has continued without records that the server knows to be committed.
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
The server keeps its log, and ignores that cluster's nodes. It still refuses a bucket that is in use.`,
		"  zue-server stay-separate /var/lib/zue", []string{"data_dir"}, (*rebuilder).staySeparate)
	return cmd
}

// staySeparate implements "zue-server stay-separate": it lets a server keep its own log although an earlier cluster has
// used its address or its bucket.
func (r *rebuilder) staySeparate(_ context.Context, dirs []string) error {
	if err := server.StaySeparate(dirs[0]); err != nil {
		return err
	}
	r.result.Changed = true
	fmt.Fprintln(r.out, "Done: start the server again. If the earlier cluster still runs, "+
		"remove this address from it with \"zue-client cluster remove\".")
	return nil
}
