package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/internal/usertext"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server/conf"
	"github.com/zue-log/zue/tools/deploy/internal/cluster"
	"github.com/zue-log/zue/tools/deploy/internal/machine"
)

// app holds the standard streams and the global flags of one invocation of zue-deploy.
type app struct {
	stdin          io.Reader
	stdout, stderr io.Writer

	inventory string        // the file that lists the machines
	programs  string        // the directory with the binaries to install
	timeout   time.Duration // how long each step may wait for the cluster
	json      bool          // print each step as JSON
	started   time.Time     // progress lines show the time since then
}

// run executes a command line, and returns the exit code.
func run(ctx context.Context, args []string, stdin io.Reader, stdout, stderr io.Writer) int {
	a := &app{stdin: stdin, stdout: stdout, stderr: stderr, started: time.Now()}
	cmd, err := program.Execute(ctx, a.rootCommand(), args, stdout, stderr)
	if err != nil && a.json {
		a.report(cluster.Event{Time: time.Now(), Event: "failed", Message: err.Error()})
	}
	usage := fmt.Sprintf("\nUsage:\n  %s\n\nRun \"%s --help\" for details.\n", cmd.UseLine(), cmd.CommandPath())
	return program.Report(cmd, err, usage)
}

func (a *app) rootCommand() *cobra.Command {
	root := &cobra.Command{
		Use:   "zue-deploy",
		Short: "Install, upgrade and change Zue clusters over ssh",
		Long: `zue-deploy installs, upgrades and changes Zue clusters. It needs only ssh access to the machines, as
root or as a user with passwordless sudo. The machines are listed in an inventory file, which "zue-deploy init" creates.

If a command fails, run it again: it continues where it stopped.`,
		Version: program.Version(client.Version),
		Args:    cobra.ArbitraryArgs, // RunE reports unknown commands
		RunE: func(_ *cobra.Command, args []string) error {
			if len(args) == 0 {
				return program.Usagef("missing: <command>")
			}
			return program.Usagef("unknown command %q", args[0])
		},
	}
	root.SetFlagErrorFunc(program.FlagUsageError)
	flags := root.PersistentFlags()
	flags.StringVarP(&a.inventory, "inventory", "i", cluster.InventoryName, "`file` that lists the machines")
	flags.StringVar(&a.programs, "programs", "",
		"`directory` with the zue-server and zue-client to install (default as in the inventory, or that of zue-deploy)")
	flags.DurationVar(&a.timeout, "timeout", 5*time.Minute, "how long each step may wait for the cluster")
	flags.BoolVar(&a.json, "json", false, "print each step as a JSON object")
	root.AddCommand(program.VersionCommand())
	root.AddCommand(a.initCommand(), a.upgradeCommand(), a.restartCommand(), a.downCommand(), a.logsCommand(),
		a.clusterCommand("status", "Show all machines and nodes",
			`status shows which machines can be reached, which build they run, and the output of "zue-client status".`,
			a.status),
		a.clusterCommand("collect", "Write an archive for a bug report",
			`collect writes an archive with the status, the metrics, the log lines and the settings of all servers.
The archive contains no records and no secrets, but it does contain the names of topics and machines.`,
			a.collect),
		a.clusterCommand("check", "Check the machines for problems",
			`check tests each machine's ssh access, its connections to the ports of all nodes, its clock, its free
disk space and its limit on open files. It changes nothing.`,
			(*cluster.Cluster).Check),
		a.clusterCommand("plan", "Show what up and upgrade would change",
			`plan shows how each machine differs from the inventory, and changes nothing.`,
			(*cluster.Cluster).Plan),
		a.clusterCommand("up", "Install and start the cluster",
			`up installs Zue on machines that do not have it, writes the settings and the systemd service, starts all
servers, and waits until the cluster accepts appends. If settings have changed, it restarts the nodes one at a time.
It renews certificates without a restart. It does not upgrade the programs.`,
			(*cluster.Cluster).Up),
		a.clusterCommand("change-secret", "Rotate the secret of a running cluster",
			`change-secret replaces the cluster secret with a new one, both in the local secret file and on all
machines. All servers must be running, and none is restarted.`,
			(*cluster.Cluster).ChangeSecret),
		a.nodeCommand("add", "Add a node on a new machine",
			`add installs a server on the machine of node <id>, and adds the node to the cluster. Add the node to the
inventory first. The command returns when the node has all records.`,
			(*cluster.Cluster).Add),
		a.nodeCommand("replace", "Replace the dead machine of a node",
			`replace moves node <id> from a dead machine to a new one. First change the node's line in the inventory
so that it names the new machine. The command returns when the node has all records.`,
			(*cluster.Cluster).Replace),
		a.nodeCommand("remove", "Remove a node permanently",
			`remove takes node <id> out of the cluster and stops its server. It also works if the machine is dead.`,
			(*cluster.Cluster).Remove))
	return root
}

// noArgs returns a usage error if a command has positional arguments.
func noArgs(_ *cobra.Command, args []string) error { return program.CheckArgs(args) }

// oneArg returns a usage error unless a command has exactly one positional argument, the node id.
func oneArg(_ *cobra.Command, args []string) error {
	if len(args) != 1 {
		return program.Usagef("want one <id>, not %s", units.Count(len(args), "argument"))
	}
	return nil
}

// clusterCommand returns a subcommand without arguments that connects to the cluster's machines and calls do.
func (a *app) clusterCommand(
	name, short, long string, do func(*cluster.Cluster, context.Context) error,
) *cobra.Command {
	runE := func(cmd *cobra.Command, _ []string) error {
		return a.withCluster(cmd.Context(), func(c *cluster.Cluster) error { return do(c, cmd.Context()) })
	}
	return &cobra.Command{Use: name, Short: short, Long: long, Args: noArgs, RunE: runE}
}

// nodeCommand returns a subcommand that takes a node id, connects to the cluster's machines, and calls do with the id.
func (a *app) nodeCommand(
	name, short, long string, do func(*cluster.Cluster, context.Context, core.NodeID) error,
) *cobra.Command {
	runE := func(cmd *cobra.Command, args []string) error {
		ids, err := parseNodes(args)
		if err != nil {
			return err
		}
		return a.withCluster(cmd.Context(), func(c *cluster.Cluster) error { return do(c, cmd.Context(), ids[0]) })
	}
	return &cobra.Command{Use: name + " <id>", Short: short, Long: long, Args: oneArg, RunE: runE}
}

func parseNodes(args []string) (ids []core.NodeID, err error) {
	for _, arg := range args {
		id, err := conf.ParseNodeID(arg)
		if err != nil {
			return nil, program.Usagef("node id %q: %w", arg, err)
		}
		ids = append(ids, id)
	}
	return ids, nil
}

// withCluster reads the inventory, connects to the machines, and calls do.
func (a *app) withCluster(ctx context.Context, do func(*cluster.Cluster) error) error {
	text, err := usertext.ReadFile(a.inventory)
	if err != nil {
		return fmt.Errorf("read the inventory: %w; \"zue-deploy init\" creates one", err)
	}
	inventory, err := cluster.ParseInventory(a.inventory, text)
	if err != nil {
		return err
	}
	if a.programs != "" {
		inventory.Programs = a.programs
	} else if inventory.Programs == "" {
		self, err := os.Executable()
		if err != nil {
			return fmt.Errorf("find the programs to install: %w", err)
		}
		inventory.Programs = filepath.Dir(self)
	}
	auth, err := machine.NewAuth()
	if err != nil {
		return err
	}
	defer auth.Close()
	c := cluster.Connect(ctx, inventory, auth, cluster.Options{Timeout: a.timeout, Report: a.report})
	defer c.Close()
	return do(c)
}

// report prints a progress event: as JSON on standard output with --json, and otherwise as text on standard error.
func (a *app) report(e cluster.Event) {
	if a.json {
		_ = json.NewEncoder(a.stdout).Encode(e)
		return
	}
	who := "cluster"
	if e.Node != 0 {
		who = fmt.Sprintf("node %d", e.Node)
	}
	fmt.Fprintf(a.stderr, "%6.1fs  %-7s  %s\n", e.Time.Sub(a.started).Seconds(), who, e.Message)
}
