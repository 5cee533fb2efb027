package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/conf"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/storage"
)

const (
	maxDevNodes = 9
	devPort     = 9001
	// devTimeout limits how long the cluster takes to start.
	devTimeout = 30 * time.Second
)

// dev runs a cluster in one process.
type dev struct {
	nodes, port int
	nodesSet    bool
	dir         string
	sync        string
	logLevel    string
	useTLS      bool

	secretFile string
	tls        server.TLSOptions
	client     client.Options

	policy  storage.SyncPolicy
	conf    conf.Conf
	members []*server.Member
	stdout  io.Writer
	logger  *slog.Logger
}

func devCommand(stderr io.Writer) *cobra.Command {
	d := &dev{}
	cmd := &cobra.Command{
		Use:   "dev",
		Short: "Run a cluster in one process, to try Zue",
		Long: `dev runs a cluster in one process, and shows commands to try. It removes the data at the end, unless
you choose a directory with --dir.`,
		Example: `  zue-server dev
  zue-server dev --nodes 5 --dir ./cluster`,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) > 0 {
				return program.Usagef("dev takes no arguments: %q", args[0])
			}
			return nil
		},
		RunE: func(cmd *cobra.Command, _ []string) error {
			d.stdout, d.nodesSet = cmd.OutOrStdout(), cmd.Flags().Changed("nodes")
			if err := d.read(stderr); err != nil {
				return valueError{err}
			}
			return d.run(cmd.Context())
		},
	}
	f := cmd.Flags()
	f.SortFlags = false
	f.IntVar(&d.nodes, "nodes", 3, fmt.Sprintf("`number` of nodes, 1 to %d", maxDevNodes))
	f.IntVar(&d.port, "port", devPort, "`port` of the first node; the others use the next ones")
	f.StringVar(&d.dir, "dir", "", "`directory` for cluster.conf and the data (default a temporary one)")
	f.BoolVar(&d.useTLS, "tls", false, "require TLS, with certificates of a throw-away authority")
	f.StringVar(&d.sync, "sync", "always", "`policy` for syncing appends to disk: always, never, or an interval such as interval=50ms")
	f.StringVar(&d.logLevel, "log-level", "error", "lowest `level` of log lines: debug, info, warn, error")
	return cmd
}

// read checks the flags. The error has a line for each invalid value.
func (d *dev) read(stderr io.Writer) error {
	var errs []error
	if d.nodes < 1 || d.nodes > maxDevNodes {
		errs = append(errs, fmt.Errorf("--nodes %d: must be between 1 and %d", d.nodes, maxDevNodes))
	}
	if d.port < 1 || d.port > 65535-maxDevNodes {
		errs = append(errs, fmt.Errorf("--port %d: must be between 1 and %d", d.port, 65535-maxDevNodes))
	}
	var err error
	if d.policy, err = storage.ParseSyncPolicy(d.sync); err != nil {
		errs = append(errs, fmt.Errorf("%s: %s", setting("sync", d.sync), mustBeSync))
	}
	var level slog.Level
	if level.UnmarshalText([]byte(d.logLevel)) != nil {
		errs = append(errs, fmt.Errorf("%s: %s", setting("log-level", d.logLevel), mustBeLevel))
	}
	d.logger = newLogger("text", level, stderr)
	return errors.Join(errs...)
}

// run runs the cluster until ctx ends.
func (d *dev) run(ctx context.Context) (err error) {
	kept := d.dir != ""
	if kept {
		d.dir = program.FromCaller(d.dir)
	} else {
		if d.dir, err = os.MkdirTemp("", "zue-dev-"); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, os.RemoveAll(d.dir)) }()
	}
	if err := d.configure(); err != nil {
		return err
	}
	if err := d.protect(); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, d.stop()) }()
	if err := d.start(); err != nil {
		return err
	}
	atEnd := "removed at the end"
	if kept {
		atEnd = "kept"
	}
	scheme := "http"
	if d.useTLS {
		scheme = "https"
	}
	fmt.Fprintf(d.stdout, "Open %s://%s in a browser to see the cluster.\n", scheme, d.members[0].Addr())
	fmt.Fprintf(d.stdout, "Started a cluster. Nodes: %d. Data: %s (%s).\n", len(d.conf.Nodes), d.dir, atEnd)
	if err := d.tryOut(ctx); err != nil {
		if ctx.Err() != nil {
			return nil // stopped by the user
		}
		return err
	}
	d.printNodes()
	d.printCommands()
	return d.serve(ctx)
}

// configure reads cluster.conf, or writes it if it does not exist.
func (d *dev) configure() error {
	if err := os.MkdirAll(d.dir, 0o777); err != nil {
		return err
	}
	path := filepath.Join(d.dir, "cluster.conf")
	text, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		var b strings.Builder
		for i := range d.nodes {
			role := "follower"
			if i == 0 {
				role = "leader"
			}
			fmt.Fprintf(&b, "node %d 127.0.0.1 %d %s\n", i+1, d.port+i, role)
		}
		text = []byte(b.String())
		err = os.WriteFile(path, text, 0o666)
	}
	if err != nil {
		return err
	}
	if d.conf, err = conf.Parse(path, text); err != nil {
		return err
	}
	if n := len(d.conf.Nodes); d.nodesSet && n != d.nodes {
		return fmt.Errorf("--nodes %d: %s has %d nodes: omit --nodes, or choose another --dir", d.nodes, path, n)
	}
	return nil
}

// start starts the nodes.
func (d *dev) start() error {
	for _, n := range d.conf.Nodes {
		listener, err := listen(n.Host, n.Port)
		if err != nil {
			return fmt.Errorf("start node %d: %w with --port", n.ID, err)
		}
		m, err := server.StartMember(server.MemberOptions{
			Dir: filepath.Join(d.dir, fmt.Sprintf("node%d", n.ID)), Conf: d.conf, Self: n.ID, Listener: listener, SecretFile: d.secretFile, TLS: d.tls,
			Storage: storage.Options{Sync: d.policy, Logger: d.logger}, Server: server.Options{Logger: d.logger},
		})
		if err != nil {
			return fmt.Errorf("start node %d: %w", n.ID, err)
		}
		d.members = append(d.members, m)
	}
	return nil
}

// tryOut appends a record and reads it from each node.
func (d *dev) tryOut(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, devTimeout)
	defer cancel()
	const value = "hello from zue-server dev"
	var addresses []string
	for _, n := range d.conf.Nodes {
		addresses = append(addresses, n.Address())
	}
	all, err := client.Dial(ctx, addresses, d.client)
	if err != nil {
		return fmt.Errorf("connect to the nodes: %w", err)
	}
	defer all.Close()
	offset, err := all.Append(ctx, nil, []byte(value))
	if err != nil {
		return fmt.Errorf("append a record: %w", err)
	}
	fmt.Fprintf(d.stdout, "Appended a record at offset %d.\n", offset)
	for _, n := range d.conf.Nodes {
		if err := d.readAt(ctx, n.Address(), offset, value); err != nil {
			return fmt.Errorf("read offset %d from node %d: %w", offset, n.ID, err)
		}
	}
	fmt.Fprintf(d.stdout, "Read it from every node.\n\n")
	return nil
}

// readAt waits until a node has a record, and checks its value.
func (d *dev) readAt(ctx context.Context, address string, offset uint64, want string) error {
	o := d.client
	o.NoRetry = true
	c, err := client.Dial(ctx, []string{address}, o)
	if err != nil {
		return err
	}
	defer c.Close()
	for {
		rec, err := c.Read(ctx, offset)
		var refused *wire.Error
		switch {
		case err == nil && string(rec.Value) == want:
			return nil
		case err == nil:
			return fmt.Errorf("the value is %q, not %q", rec.Value, want)
		case !errors.As(err, &refused) || refused.Code != wire.CodeInvalidOffset:
			return err
		}
		select {
		case <-time.After(5 * time.Millisecond):
		case <-ctx.Done():
			return err
		}
	}
}

// printNodes prints a table of the nodes.
func (d *dev) printNodes() {
	w := tabwriter.NewWriter(d.stdout, 0, 0, 2, ' ', 0)
	fmt.Fprintln(w, "node\taddress\trole\tterm\tfirst\tcommitted\tend")
	for i, m := range d.members {
		st := m.Status()
		fmt.Fprintf(w, "%d\t%s\t%s\t%d\t%d\t%d\t%d\n", d.conf.Nodes[i].ID, m.Addr(), st.Role, st.Cluster.Term, st.FirstOffset, st.CommittedOffset, st.EndOffset)
	}
	_ = w.Flush() // the cluster runs even if nothing reads standard output
}

// printCommands prints commands to try.
func (d *dev) printCommands() {
	program := "zue-client"
	if os.Getenv("BUILD_WORKING_DIRECTORY") != "" {
		program = "tools/bazel run //client:zue-client --"
	}
	first, last := d.conf.Nodes[0], d.conf.Nodes[len(d.conf.Nodes)-1]
	fmt.Fprintf(d.stdout, "\nTry in another terminal:\n")
	if d.useTLS {
		fmt.Fprintf(d.stdout, "  export ZUE_TLS_CA=%s\n", d.tls.CAFile)
	}
	for _, args := range []string{
		fmt.Sprintf("append %s %d user-17 \"logged in\"", first.Host, first.Port),
		fmt.Sprintf("read %s %d 1", last.Host, last.Port),
		fmt.Sprintf("tail %s %d", last.Host, last.Port),
		fmt.Sprintf("status %s %d", first.Host, first.Port),
		fmt.Sprintf("cluster transfer %s %d %d", first.Host, first.Port, last.ID),
	} {
		fmt.Fprintf(d.stdout, "  %s %s\n", program, args)
	}
	if d.useTLS {
		fmt.Fprintf(d.stdout, "  %s user add %s %d root --key-file %s\n", program, first.Host, first.Port, d.secretFile)
	}
	fmt.Fprintf(d.stdout, "\nCtrl-C stops the cluster.\n")
}

// serve waits until ctx ends or a node stops.
func (d *dev) serve(ctx context.Context) error {
	tasks, ctx := errgroup.WithContext(ctx)
	for i, m := range d.members {
		tasks.Go(func() error {
			select {
			case <-m.Done():
				return fmt.Errorf("node %d stopped: %w", d.conf.Nodes[i].ID, m.Err())
			case <-ctx.Done():
				return nil
			}
		})
	}
	return tasks.Wait()
}

// stop stops the followers first, so that the leader does not hand over to a node that is about to stop.
func (d *dev) stop() (err error) {
	grace, cancel := context.WithTimeout(context.Background(), stopTimeout)
	defer cancel()
	for _, all := range []bool{false, true} {
		for i, m := range d.members {
			if m == nil || !all && m.Status().Role == "leader" {
				continue
			}
			if stopErr := m.Stop(grace); stopErr != nil {
				err = errors.Join(err, fmt.Errorf("stop node %d: %w", d.conf.Nodes[i].ID, stopErr))
			}
			d.members[i] = nil
		}
	}
	return err
}
