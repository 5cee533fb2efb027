package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/tools/deploy/internal/cluster"
	"github.com/zue-log/zue/tools/deploy/internal/machine"
)

// app is one run of the program.
type app struct {
	stdin          io.Reader
	stdout, stderr io.Writer

	inventory string
	programs  string
	timeout   time.Duration
	json      bool
	started   time.Time
}

func run(ctx context.Context, args []string, stdin io.Reader, stdout, stderr io.Writer) int {
	a := &app{stdin: stdin, stdout: stdout, stderr: stderr, started: time.Now()}
	cmd, err := program.Execute(ctx, a.rootCommand(), args, stdout, stderr)
	if err != nil && a.json {
		a.report(cluster.Event{Time: time.Now(), Event: "failed", Message: err.Error()})
	}
	return program.Report(cmd, err, fmt.Sprintf("\nUsage:\n  %s\n\n\"%s --help\" explains it\n", cmd.UseLine(), cmd.CommandPath()))
}

func (a *app) rootCommand() *cobra.Command {
	root := &cobra.Command{
		Use:   "zue-deploy",
		Short: "Install, upgrade and change Zue clusters over ssh",
		Long: `zue-deploy installs, upgrades and changes Zue clusters. It needs only ssh access to the machines, as root or as a
user with sudo without a password. An inventory lists the machines; "zue-deploy init" creates it.

After a failure, run a command again: it continues where it stopped.`,
		Version: program.Version(client.Version),
		Args:    cobra.ArbitraryArgs, // RunE reports unknown commands
		RunE: func(_ *cobra.Command, args []string) error {
			if len(args) == 0 {
				return program.Usagef("missing: <command>")
			}
			return program.Usagef("unknown command %q", args[0])
		},
	}
	root.SetFlagErrorFunc(func(_ *cobra.Command, err error) error { return program.Usagef("%w", err) })
	flags := root.PersistentFlags()
	flags.StringVarP(&a.inventory, "inventory", "i", cluster.InventoryName, "`file` that lists the machines")
	flags.StringVar(&a.programs, "programs", "", "`directory` with the zue-server and zue-client to install (default as in the inventory, or that of zue-deploy)")
	flags.DurationVar(&a.timeout, "timeout", 5*time.Minute, "longest wait for the cluster in one step")
	flags.BoolVar(&a.json, "json", false, "print each step as a JSON object")
	root.AddCommand(program.VersionCommand())
	root.AddCommand(a.initCommand(), a.upgradeCommand(), a.restartCommand(), a.downCommand(), a.logsCommand(),
		a.simple("status", "Show all machines and nodes", `status shows which machines can be reached, which programs they run, and the output of "zue-client status".`, a.status),
		a.simple("collect", "Write an archive for a bug report", `collect writes an archive with the status, the metrics, the log lines and the settings of all servers. It has no
records and no secrets. It has the names of topics and machines.`, a.collect),
		a.simple("check", "Look for problems of the machines", `check tries each machine: ssh, connections to the ports of all nodes in every direction, clocks, free disk space
and limits. It changes nothing.`, (*cluster.Cluster).Check),
		a.simple("plan", "Show what up and upgrade would change", `plan shows how each machine differs from the inventory, and changes nothing.`, (*cluster.Cluster).Plan),
		a.simple("up", "Install and start the cluster", `up installs the programs on machines that have none, writes the settings and the service, starts all servers, and
waits until the cluster accepts appends. If settings have changed, it restarts one node after the other.
It renews certificates without a restart. It does not upgrade programs.`, (*cluster.Cluster).Up),
		a.simple("change-secret", "Give the running cluster a new secret", `change-secret replaces the cluster's secret with a new one, in the inventory's file and on all machines. It restarts
no server. All servers must run.`, (*cluster.Cluster).ChangeSecret),
		a.member("add", "Add a node on a new machine", `add installs a server on the machine of node <id>, which is new in the inventory, and adds it to the cluster. It
returns when the node has all records.`, (*cluster.Cluster).Add),
		a.member("replace", "Replace the dead machine of a node", `replace installs a server on the machine that takes the place of a dead one. Change the line of node <id> in the
inventory before, so that it has the new machine. replace returns when the node has all records.`, (*cluster.Cluster).Replace),
		a.member("remove", "Remove a node for good", `remove takes node <id> out of the cluster and stops its server. The machine may be dead.`, (*cluster.Cluster).Remove))
	return root
}

// noArgs and oneArg check the number of arguments.

func noArgs(_ *cobra.Command, args []string) error { return program.CheckArgs(args) }

func oneArg(_ *cobra.Command, args []string) error {
	if len(args) != 1 {
		return program.Usagef("want one <id>, not %s", units.Count(len(args), "argument"))
	}
	return nil
}

// simple returns a command without arguments.
func (a *app) simple(name, short, long string, do func(*cluster.Cluster, context.Context) error) *cobra.Command {
	return &cobra.Command{Use: name, Short: short, Long: long, Args: noArgs, RunE: func(cmd *cobra.Command, _ []string) error {
		return a.withCluster(cmd.Context(), func(c *cluster.Cluster) error { return do(c, cmd.Context()) })
	}}
}

// member returns a command for one node.
func (a *app) member(name, short, long string, do func(*cluster.Cluster, context.Context, core.NodeID) error) *cobra.Command {
	return &cobra.Command{Use: name + " <id>", Short: short, Long: long, Args: oneArg, RunE: func(cmd *cobra.Command, args []string) error {
		ids, err := parseNodes(args)
		if err != nil {
			return err
		}
		return a.withCluster(cmd.Context(), func(c *cluster.Cluster) error { return do(c, cmd.Context(), ids[0]) })
	}}
}

func parseNodes(args []string) (ids []core.NodeID, err error) {
	for _, arg := range args {
		id, err := strconv.ParseUint(arg, 10, 16)
		if err != nil || id < 1 || id > core.MaxNodeID {
			return nil, program.Usagef("node id %q: must be a number from 1 to %d", arg, core.MaxNodeID)
		}
		ids = append(ids, core.NodeID(id))
	}
	return ids, nil
}

// withCluster reads the inventory, connects to the machines, and calls do.
func (a *app) withCluster(ctx context.Context, do func(*cluster.Cluster) error) error {
	text, err := os.ReadFile(a.inventory)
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
	login, err := machine.NewAuth()
	if err != nil {
		return err
	}
	defer login.Close()
	c := cluster.Connect(ctx, inventory, login, cluster.Options{Timeout: a.timeout, Report: a.report})
	defer c.Close()
	return do(c)
}

// report prints an event.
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
