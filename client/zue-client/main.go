// Command zue-client writes and reads the records of a Zue log, and manages topics, groups, users and a cluster.
// docs/start/command-line.md lists its commands.
//
// Results go to standard output, and everything else to standard error. The exit code is 0 for success, 1 for a
// failure, 2 for a usage error, 3 if it is unknown whether a change was applied, and 141 if the reader of standard
// output has closed it, as "head" does.
package main

import (
	"context"
	"io"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/client/zue-client/internal/cluster"
	"github.com/zue-log/zue/client/zue-client/internal/config"
	_ "github.com/zue-log/zue/client/zue-client/internal/gc" // makes garbage collections rare
	"github.com/zue-log/zue/client/zue-client/internal/groups"
	"github.com/zue-log/zue/client/zue-client/internal/records"
	"github.com/zue-log/zue/client/zue-client/internal/schemas"
	"github.com/zue-log/zue/client/zue-client/internal/topics"
	"github.com/zue-log/zue/client/zue-client/internal/users"
	"github.com/zue-log/zue/client/zue-client/internal/work"
	"github.com/zue-log/zue/internal/program"
)

func main() {
	// By default, SIGPIPE would end the program before it reports which records are stored.
	signal.Ignore(syscall.SIGPIPE)
	os.Exit(run(program.SignalContext(), os.Args[1:], os.Stdin, os.Stdout, os.Stderr))
}

// run runs the program with args, which exclude its name, and returns the exit code.
func run(ctx context.Context, args []string, stdin io.Reader, stdout, stderr io.Writer) int {
	a := &cli.App{Stdin: stdin, Stdout: stdout, Stderr: stderr}
	return a.Run(ctx, newRoot(a), args)
}

// newRoot returns the root command with all of its subcommands.
func newRoot(a *cli.App) *cobra.Command {
	root := a.RootCommand()
	root.AddCommand(records.Commands(a)...)
	root.AddCommand(work.Commands(a)...)
	root.AddCommand(topics.Commands(a)...)
	root.AddCommand(schemas.Commands(a)...)
	root.AddCommand(groups.Commands(a)...)
	root.AddCommand(users.Commands(a)...)
	root.AddCommand(config.Commands(a)...)
	root.AddCommand(cluster.Commands(a)...)
	return root
}
