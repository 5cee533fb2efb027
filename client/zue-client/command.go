package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/net/wire"
)

// exitPipe is the exit code that shells report for SIGPIPE.
const exitPipe = 141

const commands = "append, read, tail, status, doctor, topic, group, user, grant, revoke, cluster, backup or bench"

const defaultTimeout = 10 * time.Second

// app is one run of the program.
type app struct {
	stdin          io.Reader
	stdout, stderr io.Writer

	timeout time.Duration
	json    bool
	nodes   []string // values of --node
	login   login
}

// run runs the program with args, which exclude its name, and returns the exit code. When ctx ends, it stops and
// reports how far it got.
func run(ctx context.Context, args []string, stdin io.Reader, stdout, stderr io.Writer) int {
	a := &app{stdin: stdin, stdout: stdout, stderr: stderr}
	cmd, err := program.Execute(ctx, a.rootCommand(), args, stdout, stderr)
	if err == nil {
		return program.ExitOK
	}
	if errors.Is(err, errOutputClosed) {
		return exitPipe
	}
	if errors.Is(err, program.ErrReported) {
		return program.ExitFailed
	}
	fmt.Fprintf(stderr, "zue-client: %s\n", printable(a.explain(ctx, err).Error()))
	if partial, ok := errors.AsType[*partialError](err); ok {
		fmt.Fprintln(stderr, partial.tally.report())
	}
	if errors.As(err, new(program.UsageError)) {
		fmt.Fprintf(stderr, "\n%s", usageOf(cmd))
		return program.ExitUsage
	}
	if h := hint(err); h != "" {
		fmt.Fprintf(stderr, "hint: %s\n", h)
	}
	return program.ExitFailed
}

// usageOf returns the usage of a command without its flags, or the list of its subcommands.
func usageOf(cmd *cobra.Command) string {
	if cmd.Name() == "help" && cmd.Flags().NArg() > 0 { // it was asked about an unknown command
		cmd = cmd.Root()
	}
	if cmd.HasAvailableSubCommands() {
		return cmd.UsageString()
	}
	return program.ShortUsage(cmd)
}

// explain adds the reason to an error of the context, such as the length of the timeout.
func (a *app) explain(ctx context.Context, err error) error {
	switch {
	case ctx.Err() != nil && errors.Is(err, context.Canceled):
		return fmt.Errorf("interrupted: %w", err)
	case errors.Is(err, context.DeadlineExceeded) && errors.As(err, new(*wire.Error)): // the server refused, and the client retried
		return fmt.Errorf("gave up after %v: %w", a.timeout, err)
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, client.ErrStalled), errors.Is(err, os.ErrDeadlineExceeded):
		return fmt.Errorf("no answer for %v: %w", a.timeout, err)
	}
	return err
}

func (a *app) rootCommand() *cobra.Command {
	root := &cobra.Command{
		Use:   "zue-client",
		Short: "Append records to a Zue log, and read them",
		Long: `zue-client appends records to a Zue log, reads them, and manages topics and a cluster. <host> and <port> name
any node of the cluster.`,
		Example: `  zue-client append 127.0.0.1 9000 user-17 "logged in"
  zue-client read 127.0.0.1 9000 0`,
		Version: program.Version(client.Version),
		Args:    cobra.ArbitraryArgs, // RunE reports unknown commands
		RunE:    unknownCommand(commands),
	}
	root.SetVersionTemplate("{{.Name}} {{.Version}}\n")
	root.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error {
		message := flagMessage(err)
		if strings.HasPrefix(message, "unknown") && cmd.Name() == "append" {
			message += `; if it is the key or the value, write "--" before the key`
		}
		return program.Usagef("%s", message)
	})
	flags := root.PersistentFlags()
	flags.DurationVar(&a.timeout, "timeout", defaultTimeout, "longest wait for the server")
	flags.BoolVar(&a.json, "json", false, "print the result as JSON")
	flags.StringSliceVar(&a.nodes, "node", nil, "`host:port` of another node to try if the first is down; repeatable (default $"+nodesVariable+")")
	a.login.flags(flags)
	root.CompletionOptions.DisableDefaultCmd = true // it accepts any argument
	root.SetHelpCommand(helpCommand())
	root.AddCommand(a.appendCommand(), a.readCommand(), a.tailCommand(), a.statusCommand(), a.doctorCommand(), a.topicCommand(), a.groupCommand(), a.clusterCommand(), a.backupCommand(), a.benchCommand(), program.DocsCommand())
	root.AddCommand(a.transactionCommand(), a.userCommand(),
		a.grantCommand("grant", "Give a user a right on topics", "granted %s on %s to", (*client.Client).Grant),
		a.grantCommand("revoke", "Take a right on topics from a user", "revoked %s on %s from", (*client.Client).Revoke))
	return root
}

// unknownCommand returns the RunE of a command that has only subcommands. known lists them.
func unknownCommand(known string) func(*cobra.Command, []string) error {
	return func(_ *cobra.Command, args []string) error {
		if len(args) == 0 {
			return program.Usagef("missing: <command>")
		}
		return program.Usagef("unknown command %q: must be %s", args[0], known)
	}
}

// flagMessage returns the message for an error of the command line's parser. For an invalid value, the parser's own
// message names functions of strconv and time.
func flagMessage(err error) string {
	var invalid *pflag.InvalidValueError
	if !errors.As(err, &invalid) {
		return err.Error()
	}
	must := map[string]string{
		"bool": "true or false", "duration": "a duration, such as 10s", "float64": "a number", "int": "a whole number",
		"stringSlice": "host:port", "uint64": "a whole number, 0 or more",
	}[invalid.GetFlag().Value.Type()]
	return fmt.Sprintf("--%s %s: must be %s", invalid.GetFlag().Name, invalid.GetValue(), must)
}

// helpCommand replaces cobra's help command, which does not fail for an unknown command.
func helpCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "help [command]",
		Short: "Show the help of a command",
		Args:  cobra.ArbitraryArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			about, rest, err := cmd.Root().Find(args)
			if err != nil || len(rest) > 0 {
				return program.Usagef("unknown command %q: must be %s", strings.Join(args, " "), commands)
			}
			about.InitDefaultHelpFlag() // so that the help lists it
			about.InitDefaultVersionFlag()
			return about.Help()
		},
	}
}

// wantArgs returns a function that checks the number of arguments. Its errors name the missing ones.
func wantArgs(names ...string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		return checkArgs(cmd, args, names)
	}
}

func checkArgs(cmd *cobra.Command, args, names []string) error {
	if len(args) > 0 {
		// SplitHostPort fails for an IPv6 address without brackets.
		host, port, err := net.SplitHostPort(args[0])
		if _, notANumber := strconv.ParseUint(port, 10, 16); err == nil && notANumber == nil {
			return program.Usagef("%q: must be two arguments: %s %s", args[0], host, port)
		}
	}
	err := program.CheckArgs(args, names...)
	if len(args) > len(names) && cmd.Name() == "append" {
		return fmt.Errorf("%w; write quotes around a key or value with spaces", err)
	}
	return err
}
