package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/tools/deploy/internal/cluster"
)

func (a *app) initCommand() *cobra.Command {
	withTLS := false
	cmd := &cobra.Command{
		Use:   "init [<user>@<host>...]",
		Short: "Write an inventory and a cluster secret",
		Long: `init writes a commented inventory for the given machines, and next to it a file with a new cluster
secret. With --tls, it also creates a certificate authority (CA). It never overwrites existing files.`,
		Example: `  zue-deploy init root@10.0.0.1 root@10.0.0.2 root@10.0.0.3`,
		RunE: func(_ *cobra.Command, args []string) error {
			if len(args) == 0 {
				args = []string{"root@10.0.0.1", "root@10.0.0.2", "root@10.0.0.3"}
			}
			secret := filepath.Join(filepath.Dir(a.inventory), cluster.SecretName)
			err := create(secret, cluster.NewSecret(), 0o600)
			if err != nil && !errors.Is(err, fs.ErrExist) { // the cluster may use it already
				return err
			}
			if withTLS {
				err := cluster.NewCA(filepath.Join(filepath.Dir(a.inventory), cluster.TLSName))
				if err != nil && !errors.Is(err, fs.ErrExist) {
					return err
				}
			}
			next := "look through " + a.inventory
			err = create(a.inventory, cluster.Template(args, withTLS), 0o644)
			if withTLS && errors.Is(err, fs.ErrExist) {
				next = fmt.Sprintf("add the line \"tls %s\" to %s, for a running cluster also \"all --tls=optional\"",
					cluster.TLSName, a.inventory)
			} else if err != nil {
				return err
			}
			a.report(cluster.Event{
				Time:    time.Now(),
				Event:   "created",
				Message: next + ", and then run \"zue-deploy up\"",
			})
			return nil
		},
	}
	cmd.Flags().BoolVar(&withTLS, "tls", false, "also create a certificate authority, so that the cluster can use TLS")
	return cmd
}

// create writes a new file. If the file exists, the error is fs.ErrExist.
func create(path, content string, mode fs.FileMode) error {
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, mode)
	if err != nil {
		return err
	}
	_, err = f.WriteString(content)
	return errors.Join(err, f.Close())
}

func (a *app) upgradeCommand() *cobra.Command {
	to := ""
	cmd := &cobra.Command{
		Use:   "upgrade",
		Short: "Upgrade or roll back the programs, one node at a time",
		Long: `upgrade does a rolling upgrade: it installs the programs on all machines, and restarts the nodes one at
a time, the leader last. The cluster keeps accepting appends. upgrade refuses programs that are incompatible with the
running ones, and stops at the first problem.

Each machine keeps its previous build, so you can roll back with --to until you raise the format level with
"zue-client cluster raise-level". upgrade itself never raises the format level.`,
		Example: `  zue-deploy upgrade --programs new
  zue-deploy upgrade --to 4be2f0a9c1d3`,
		Args: noArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.withCluster(cmd.Context(), func(c *cluster.Cluster) error { return c.Upgrade(cmd.Context(), to) })
		},
	}
	cmd.Flags().StringVar(&to, "to", "", "id of an installed `build` to switch to, as shown by \"zue-deploy status\"")
	return cmd
}

func (a *app) restartCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "restart [<id>...]",
		Short: "Restart nodes, one at a time",
		Long:  `restart does a rolling restart of the given nodes, or of all. The cluster keeps accepting appends.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			ids, err := parseNodes(args)
			if err != nil {
				return err
			}
			return a.withCluster(cmd.Context(), func(c *cluster.Cluster) error { return c.Restart(cmd.Context(), ids) })
		},
	}
}

func (a *app) downCommand() *cobra.Command {
	yes := false
	cmd := &cobra.Command{
		Use:   "down",
		Short: "Stop the cluster",
		Long: `down asks for confirmation, and then stops all servers. The machines keep all records, and
"zue-deploy up" starts the cluster again.`,
		Args: noArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if !yes {
				fmt.Fprint(a.stderr,
					"Clients can neither append nor read until the next \"zue-deploy up\". Stop all nodes? [y/N] ")
				answer, _ := bufio.NewReader(a.stdin).ReadString('\n') // a failed read counts as "no"
				if answer = strings.ToLower(strings.TrimSpace(answer)); answer != "y" && answer != "yes" {
					return errors.New("stopped nothing; use --yes to skip the confirmation")
				}
			}
			return a.withCluster(cmd.Context(), func(c *cluster.Cluster) error { return c.Down(cmd.Context()) })
		},
	}
	cmd.Flags().BoolVar(&yes, "yes", false, "do not ask for confirmation")
	return cmd
}

// status implements "zue-deploy status".
func (a *app) status(c *cluster.Cluster, ctx context.Context) error {
	text, err := c.Status(ctx, a.json)
	if err != nil {
		return err
	}
	_, err = fmt.Fprint(a.stdout, text)
	return err
}

func (a *app) logsCommand() *cobra.Command {
	lines, since := 0, time.Time{}
	cmd := &cobra.Command{
		Use:   "logs",
		Short: "Show the log lines of all servers",
		Long:  `logs shows the latest log lines of all servers, merged by time and prefixed with their node ids.`,
		Args:  noArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			w := a.stdout
			if a.json {
				w = nil
			}
			return a.withCluster(cmd.Context(), func(c *cluster.Cluster) error {
				return c.Logs(cmd.Context(), w, lines, since)
			})
		},
	}
	cmd.Flags().IntVarP(&lines, "lines", "n", 100, "`number` of lines of each server")
	cmd.Flags().Var(program.TimeFlag(&since), "since", "show only lines after this `time`, such as \"10 min ago\"")
	return cmd
}

// collect implements "zue-deploy collect". It writes a diagnostic archive to the current directory and prints its name.
func (a *app) collect(c *cluster.Cluster, ctx context.Context) error {
	name := "zue-" + time.Now().UTC().Format("20060102T150405Z") + ".tar.gz"
	f, err := os.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return fmt.Errorf("create the archive: %w", err)
	}
	if err = errors.Join(c.Collect(ctx, f), f.Close()); err != nil {
		return fmt.Errorf("write %s: %w", name, err)
	}
	if a.json {
		a.report(cluster.Event{Time: time.Now(), Event: "written", Message: name})
		return nil
	}
	_, err = fmt.Fprintln(a.stdout, name)
	return err
}
