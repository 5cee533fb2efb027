// Command zue-server stores a log in a directory and serves it over TCP, alone or as a node of a cluster. Its
// subcommands verify and restore backups, repair data directories, and run a cluster for development.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/signal"
	"runtime"
	"runtime/debug"
	"strconv"
	"strings"
	"syscall"
	"time"
	"unicode"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/offline"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/vfs"
)

const (
	// exitSignal plus the signal's number is the exit code when a second signal interrupts the shutdown, as in shells.
	exitSignal = 128

	// stopTimeout limits how long a stopping server waits for its clients.
	stopTimeout = 10 * time.Second
	// gcPercent is the default of GOGC. Collections are cheap, because the records are in mapped files.
	gcPercent = 50
)

func main() {
	if os.Getenv("GOGC") == "" {
		debug.SetGCPercent(gcPercent)
	}
	ctx, stop := context.WithCancelCause(context.Background())
	signals := make(chan os.Signal, 2)
	signal.Notify(signals, syscall.SIGINT, syscall.SIGTERM)
	go handleSignals(signals, stop)
	os.Exit(run(ctx, os.Args[1:], os.Stdout, os.Stderr))
}

// handleSignals stops the server at the first signal, and ends the process at the second. Restoring the default
// action after the first signal would not work: a script's shell starts background programs with SIGINT ignored, so
// the second SIGINT would be ignored, too.
func handleSignals(signals <-chan os.Signal, stop context.CancelCauseFunc) {
	stop(fmt.Errorf("%v signal received", <-signals))
	second := (<-signals).(syscall.Signal)
	fmt.Fprintln(os.Stderr, "zue-server: second signal received, exiting at once")
	os.Exit(exitSignal + int(second))
}

// run runs the program until ctx ends, and returns the exit code.
func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	cmd, err := program.Execute(ctx, command(stderr), args, stdout, stderr)
	return program.Report(cmd, withPermissionAdvice(err), "\n"+program.ShortUsage(cmd))
}

// command returns the root command, which runs the server, with all subcommands.
func command(stderr io.Writer) *cobra.Command {
	var c config
	cmd := &cobra.Command{
		Use:   "zue-server <port> <data_dir> [<cluster.conf> <node_id>]",
		Short: "Store a log and serve it to clients",
		Long: `zue-server stores a log in <data_dir> and serves it to clients on <port>. With <cluster.conf> and
<node_id>, it bootstraps a cluster together with the other nodes in the file. With --join, it waits until
"zue-client cluster add" adds it to a running server or cluster.

Flags can also be set by environment variables, such as ZUE_SYNC for --sync, and in the YAML file of --config.
With --port, --data-dir and --peers, it needs no arguments. docs/reference/configuration.md describes both files.`,
		Example: `  zue-server 9000 ./data
  zue-server --config /etc/zue/zue.yaml
  zue-server 9001 /var/lib/zue cluster.conf 1
  zue-server --join 2 9001 /var/lib/zue --listen 0.0.0.0
  ZUE_DATA_DIR=/var/lib/zue ZUE_PEERS=log1:9000,log2:9000,log3:9000 zue-server`,
		Version: fmt.Sprintf("%s (storage %s, format %d, wire %s, protocol %d, peers %d, level %d, %s)",
			program.Version(server.Version), storage.Version, storage.FormatVersion,
			wire.Version, wire.ProtocolVersion, wire.PeerVersion, catalog.MaxLevel, runtime.Version()),
		Args: checkArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := c.read(args, cmd.Flags(), stderr); err != nil {
				return program.ValueError{Err: err}
			}
			return serve(cmd.Context(), c)
		},
	}
	cmd.SetFlagErrorFunc(flagError)
	c.flags(cmd.Flags())
	cmd.AddCommand(checkBucketCommand(), devCommand(stderr), doctorCommand(), healthCommand())
	cmd.AddCommand(offline.Commands()...)
	cmd.AddCommand(program.DocsCommand(), program.VersionCommand())
	cmd.CompletionOptions.HiddenDefaultCmd = true
	return cmd
}

// checkArgs checks the number of the server's positional arguments. Flags and environment variables can replace them.
func checkArgs(cmd *cobra.Command, args []string) error {
	given := func(flag string) bool { return cmd.Flags().Changed(flag) || os.Getenv(envVariable(flag)) != "" }
	switch {
	case len(args) == 1 && strings.ContainsFunc(args[0], unicode.IsLetter):
		return program.Usagef("%q is neither a command nor a port", args[0])
	case len(args) < 2 && (given("data-dir") || given("config")):
		return nil
	case len(args) == 0 && (given("port") || given("peers")):
		return program.Usagef("missing: <data_dir>, or ZUE_DATA_DIR")
	case len(args) < 3:
		return program.CheckArgs(args, "port", "data_dir")
	case len(args) == 3:
		if _, err := os.Stat(program.FromCaller(args[2])); errors.Is(err, os.ErrNotExist) {
			return program.Usagef("%q is not a cluster.conf: if it belongs to a flag, put quotes around its value", args[2])
		}
		return program.Usagef("missing: <node_id>, the number of this node in cluster.conf")
	}
	return program.CheckArgs(args, "port", "data_dir", "cluster.conf", "node_id")
}

// serve runs the server until ctx ends or the server fails. It listens before it opens the log, so that it creates no
// data directory if the port is in use. Clients that connect before the log is open wait.
func serve(ctx context.Context, c config) error {
	logger := c.member.Server.Logger
	limitRuntime(c.member.Server.MaxMemory)
	o := c.member
	if c.join != 0 {
		o.Join, o.Self = true, core.NodeID(c.join)
	}
	if c.listen == "" {
		host, err := c.listenHost(ctx)
		if err != nil {
			return err
		}
		c.listen = host
	}
	for _, w := range c.warnings {
		logger.Warn(w.message, w.attrs...)
	}
	if err := checkWritable(o.Dir); err != nil {
		return err
	}
	listener, err := listen(c.listen, c.port)
	if err != nil {
		return err
	}
	o.Listener = listener
	if c.externalListen != "" {
		host, port, _ := c.externalAddress() // it was checked
		if o.External, err = listen(host, port); err != nil {
			return errors.Join(fmt.Errorf("--external-listen: %w", err), listener.Close())
		}
	}
	m, err := server.StartMember(o)
	if errors.Is(err, vfs.ErrLocked) {
		return fmt.Errorf("%w: stop it, or choose another directory", err)
	}
	if err != nil {
		return err
	}
	stopping := notifySystemd(logger, m.Alive)
	select {
	case <-m.Done():
		stopping()
		return m.Err()
	case <-ctx.Done():
	}
	if c.keepQuorum {
		m.AwaitDispensable()
	}
	stopping()
	logger.Info("stopping", "reason", context.Cause(ctx))
	grace, cancel := context.WithTimeout(context.WithoutCancel(ctx), stopTimeout)
	defer cancel()
	if err := m.Stop(grace); err != nil {
		return err
	}
	logger.Info("stopped", "end_offset", m.Status().EndOffset)
	return nil
}

// listen opens a TCP listener, and adds advice to the common errors.
func listen(host string, port uint16) (*net.TCPListener, error) {
	addr := net.JoinHostPort(host, strconv.Itoa(int(port)))
	listener, err := net.Listen("tcp", addr)
	if errors.Is(err, syscall.EADDRINUSE) {
		return nil, fmt.Errorf("%w: stop the program that uses port %d, or choose another port", err, port)
	}
	if errors.Is(err, syscall.EADDRNOTAVAIL) {
		return nil, fmt.Errorf("%w: %s is not an address of this machine", err, host)
	}
	if err != nil {
		return nil, err
	}
	return listener.(*net.TCPListener), nil
}
