package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/demo"
	"github.com/zue-log/zue/server/internal/local"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/vfs"
)

const (
	// devPort is the default port of the first node of "zue-server dev".
	devPort = 9001
	// devTimeout limits how long the cluster takes to start.
	devTimeout = 30 * time.Second
	// parentInterval is the time between two checks whether the parent process has ended.
	parentInterval = 100 * time.Millisecond
)

// dev holds the flags and the state of "zue-server dev", which runs a whole cluster in one process.
type dev struct {
	options  local.Options
	nodesSet bool // --nodes was given explicitly
	sync     string
	logLevel string
	useTLS   bool
	tlsSet   bool // --tls was given explicitly
	withDemo bool
	serving  server.Options

	tls    server.TLSOptions
	client client.Options

	policy  storage.SyncPolicy
	cluster *local.Cluster
	shop    *demo.Shop // nil without --demo
	stdout  io.Writer
	logger  *slog.Logger
}

func devCommand(stderr io.Writer) *cobra.Command {
	d := &dev{}
	cmd := &cobra.Command{
		Use:   "dev",
		Short: "Run a cluster in one process, to try Zue",
		Long: `dev runs a cluster in one process, and shows commands to try. It removes the data at the end, unless
you choose a directory with --dir.

--port 0 is for tests: dev chooses free ports, prints only one line of JSON with the addresses when the
cluster is ready, and ends when the process that has started it ends. See docs/start/testing.md.`,
		Example: `  zue-server dev
  zue-server dev --demo
  zue-server dev --nodes 5 --dir ./cluster
  zue-server dev --nodes 1 --port 0
  zue-server dev --listen 0.0.0.0 --advertise my-laptop.example`,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) > 0 {
				return program.Usagef("dev takes no arguments: %q", args[0])
			}
			return nil
		},
		RunE: func(cmd *cobra.Command, _ []string) error {
			d.stdout = cmd.OutOrStdout()
			d.nodesSet = cmd.Flags().Changed("nodes")
			d.tlsSet = cmd.Flags().Changed("tls")
			if err := d.read(stderr); err != nil {
				return program.ValueError{Err: err}
			}
			return d.run(cmd.Context())
		},
	}
	f := cmd.Flags()
	f.SortFlags = false
	f.BoolVar(&d.withDemo, "demo", false, "run a small shop in the cluster, with topics, consumer groups and a queue")
	f.IntVar(&d.options.Nodes, "nodes", 3, fmt.Sprintf("`number` of nodes, 1 to %d", local.MaxNodes))
	f.IntVar(&d.options.Port, "port", devPort,
		"`port` of the first node; the others use the next ones. 0: free ports, printed as JSON")
	f.StringVar(&d.options.Listen, "listen", "", "`address` to listen on; 0.0.0.0 listens on all (default 127.0.0.1)")
	f.StringVar(&d.options.Advertise, "advertise", "",
		"`host` at which clients reach the nodes (default 127.0.0.1, or the one address of --listen)")
	f.BoolVar(&d.serving.AllowAnonymous, "allow-anonymous", false, allowAnonymousUsage)
	f.StringVar(&d.options.Dir, "dir", "", "`directory` for cluster.conf and the data (default a temporary one)")
	f.BoolVar(&d.useTLS, "tls", false, "require TLS, with certificates from a throwaway certificate authority")
	f.StringVar(&d.sync, "sync", "always",
		"`policy` for syncing appends to disk: always, never, or an interval such as interval=50ms")
	f.StringVar(&d.logLevel, "log-level", "error", "lowest `level` of log lines: debug, info, warn, error")
	return cmd
}

// read validates the flags of "zue-server dev", and sets the sync policy and the logger. The error has a line for each
// invalid value.
func (d *dev) read(stderr io.Writer) error {
	var errs []error
	if d.options.Nodes < 1 || d.options.Nodes > local.MaxNodes {
		errs = append(errs, fmt.Errorf("--nodes %d: must be between 1 and %d", d.options.Nodes, local.MaxNodes))
	}
	if d.options.Port < 0 || d.options.Port > 65535-local.MaxNodes {
		errs = append(errs, fmt.Errorf("--port %d: must be between 0 and %d", d.options.Port, 65535-local.MaxNodes))
	}
	if !isHost(d.options.Listen) {
		errs = append(errs, fmt.Errorf("--listen %s: must be an address without a port; 0.0.0.0 listens on all",
			d.options.Listen))
	}
	if host := d.options.Advertise; !isHost(host) || net.ParseIP(host).IsUnspecified() {
		errs = append(errs, fmt.Errorf("--advertise %s: must be a host that clients can reach, without a port", host))
	}
	var err error
	if d.policy, err = parseSync(d.sync); err != nil {
		errs = append(errs, fmt.Errorf("%s: %w", program.FormatFlag("sync", d.sync), err))
	}
	var level slog.Level
	if level.UnmarshalText([]byte(d.logLevel)) != nil {
		errs = append(errs, fmt.Errorf("%s: %s", program.FormatFlag("log-level", d.logLevel), mustBeLevel))
	}
	d.logger = newLogger("text", level, stderr)
	return errors.Join(errs...)
}

// isHost reports whether a value is empty, or can be a name or an IP address.
func isHost(value string) bool {
	return net.ParseIP(value) != nil || !strings.ContainsAny(value, ":/ ")
}

// run starts the development cluster, prints how to reach it, and stops it when ctx ends. With --port 0, which is for
// tests, it also stops when the parent process exits.
func (d *dev) run(ctx context.Context) (err error) {
	signal.Ignore(syscall.SIGPIPE) // if the reader of the output has ended, the signal would leave the directory behind
	forTests := d.options.Port == 0
	if forTests {
		var release func()
		ctx, release = whileParentRuns(ctx)
		defer release()
	}
	dir := program.FromCaller(d.options.Dir)
	atEnd := "kept"
	if d.options.Dir == "" {
		if dir, err = os.MkdirTemp("", "zue-dev-"); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
		atEnd = "removed at the end"
	}
	d.options.Dir = dir
	if err := d.open(); err != nil {
		return err
	}
	defer func() {
		grace, cancel := context.WithTimeout(context.Background(), stopTimeout)
		defer cancel()
		err = errors.Join(err, d.cluster.Stop(grace))
	}()
	err = d.start(ctx)
	if err == nil && d.withDemo {
		err = d.startDemo(ctx)
	}
	if d.shop != nil {
		defer d.shop.Stop()
	}
	switch {
	case err != nil:
	case forTests:
		err = d.printJSON()
	default:
		err = d.introduce(ctx, atEnd)
	}
	if ctx.Err() != nil {
		return nil // stopped by the user
	}
	if err != nil {
		return err
	}
	return d.serve(ctx)
}

// whileParentRuns returns a context that ends with ctx or with the parent process, however that ends. The caller must
// call release.
//
// It polls, because macOS has no signal for the end of the parent. Linux's PR_SET_PDEATHSIG comes when the parent's
// thread ends, which is too early in a program with a pool of threads.
func whileParentRuns(ctx context.Context) (_ context.Context, release func()) {
	parent := os.Getppid()
	// A terminal that closes sends SIGHUP, which would otherwise end this process together with its parent.
	ctx, cancel := signal.NotifyContext(ctx, syscall.SIGHUP)
	stop := program.Repeat(parentInterval, func() {
		if os.Getppid() != parent {
			cancel()
		}
	})
	return ctx, func() {
		stop()
		cancel()
	}
}

// open creates the directory, and opens the ports.
func (d *dev) open() (err error) {
	if err := vfs.CheckMounted(d.options.Dir); err != nil {
		return err
	}
	if err := os.MkdirAll(d.options.Dir, 0o777); err != nil {
		return err
	}
	d.cluster, err = local.New(d.options)
	if failed, ok := errors.AsType[*net.OpError](err); ok && errors.Is(err, syscall.EADDRINUSE) {
		return fmt.Errorf("%w: stop the program that uses port %d, or choose another port with --port",
			err, failed.Addr.(*net.TCPAddr).Port)
	}
	if errors.Is(err, syscall.EADDRNOTAVAIL) {
		return fmt.Errorf("%w: set --listen to an address of this machine", err)
	}
	return err
}

// start starts the nodes, and waits until they are ready.
func (d *dev) start(ctx context.Context) error {
	if n := len(d.cluster.Nodes); d.nodesSet && n != d.options.Nodes {
		return fmt.Errorf("--nodes %d: %s has %s: omit --nodes, or choose another --dir",
			d.options.Nodes, filepath.Join(d.options.Dir, "cluster.conf"), units.Count(n, "node"))
	}
	// Routes maps an advertised address to the local address at which that node listens.
	d.client.Dial = func(ctx context.Context, address string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", cmp.Or(d.cluster.Routes[address], address))
	}
	// The cluster secret authenticates the client as an administrator.
	d.client.User, d.client.Password = api.KeyUser(d.cluster.Secret), d.cluster.Secret
	if d.useTLS {
		if err := d.writeCertificates(); err != nil {
			return err
		}
	}
	d.tls.Off = d.tlsSet && !d.useTLS
	for _, n := range d.cluster.Nodes {
		options := server.MemberOptions{
			TLS:     d.tls,
			Storage: storage.Options{Sync: d.policy, Logger: d.logger},
			Server:  d.serving,
		}
		err := n.Start(options)
		if errors.Is(err, server.ErrTLSRequired) {
			return fmt.Errorf("%w: add --tls again, or allow plain text with --tls=false", server.ErrTLSRequired)
		}
		if err != nil {
			return err
		}
	}
	ctx, cancel := context.WithTimeout(ctx, devTimeout)
	defer cancel()
	_, err := d.cluster.AwaitReady(ctx)
	return err
}

// startDemo starts the shop of --demo.
func (d *dev) startDemo(ctx context.Context) (err error) {
	ctx, cancel := context.WithTimeout(ctx, devTimeout)
	defer cancel()
	d.shop, err = demo.Start(ctx, demo.Options{
		Addresses: d.cluster.Addresses(),
		Client:    d.client,
		StateFile: filepath.Join(d.options.Dir, "demo.json"),
		Logger:    d.logger,
	})
	if _, ok := errors.AsType[demo.ConflictError](err); ok {
		return fmt.Errorf("--demo: %w: omit --demo, or choose another --dir", err)
	}
	if err != nil {
		return fmt.Errorf("--demo: %w", err)
	}
	return nil
}

// printJSON prints the nodes' addresses and directory as one line of JSON, for the test that has started this process
// (see docs/start/testing.md). If the test has already exited, the write fails, and that error stops the cluster.
func (d *dev) printJSON() error {
	addresses := d.cluster.Addresses()
	return json.NewEncoder(d.stdout).Encode(map[string]any{
		"address":             addresses[0],
		"addresses":           addresses,
		"dir":                 d.options.Dir,
		"schema_registry_url": d.url(),
	})
}

// url returns the URL of the first node, which serves both the console and the schema registry.
func (d *dev) url() string {
	if d.useTLS {
		return "https://" + d.cluster.Nodes[0].Address
	}
	return "http://" + d.cluster.Nodes[0].Address
}

// introduce prints the welcome text of "zue-server dev": the console's URL, the result of a test append, the nodes, the
// settings for clients, and commands to try. atEnd tells the user whether the data is kept on exit.
func (d *dev) introduce(ctx context.Context, atEnd string) error {
	first := d.cluster.Nodes[0]
	fmt.Fprintf(d.stdout, "Open %s in a browser to see the cluster.\n", d.url())
	fmt.Fprintf(d.stdout, "Started a cluster. Nodes: %d. Data: %s (%s).\n", len(d.cluster.Nodes), d.options.Dir, atEnd)
	if !first.Member.Addr().(*net.TCPAddr).IP.IsLoopback() && !first.Member.Status().Security.AuthRequired {
		fmt.Fprintln(d.stdout,
			"It listens beyond loopback and has no users, so anyone who can connect can read and write.")
	}
	if err := d.tryOut(ctx); err != nil {
		return err
	}
	d.printNodes()
	fmt.Fprintf(d.stdout, "\nSettings for Kafka clients:\n  bootstrap.servers=%s\n  schema.registry.url=%s\n",
		first.Address, d.url())
	d.printCommands()
	return nil
}

// tryOut appends a record and reads it from each node.
func (d *dev) tryOut(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, devTimeout)
	defer cancel()
	const value = "hello from zue-server dev"
	all, err := client.Dial(ctx, []string{d.cluster.Nodes[0].Address}, d.client)
	if err != nil {
		return fmt.Errorf("connect to the nodes: %w", err)
	}
	defer all.Close()
	offset, err := all.Append(ctx, nil, []byte(value))
	if err != nil {
		return fmt.Errorf("append a record: %w", err)
	}
	fmt.Fprintf(d.stdout, "Appended a record at offset %d.\n", offset)
	for _, n := range d.cluster.Nodes {
		if err := d.readAt(ctx, n.Address, offset, value); err != nil {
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
	for _, n := range d.cluster.Nodes {
		st := n.Member.Status()
		fmt.Fprintf(w, "%d\t%s\t%s\t%d\t%d\t%d\t%d\n", n.ID, n.Address, st.Role, st.Cluster.Term, st.FirstOffset,
			st.CommittedOffset, st.EndOffset)
	}
	_ = w.Flush() // the cluster runs even if nothing reads standard output
}

// clientCommand returns the command that runs zue-client in the same way as the user has run the server at serverPath.
func clientCommand(serverPath string) string {
	switch {
	case os.Getenv("BUILD_WORKING_DIRECTORY") != "":
		return "tools/bazel run //client:zue-client --"
	case strings.Contains(serverPath, "/go-build") && filepath.Base(serverPath) == "zue-server":
		return "go run ./client/zue-client" // "go run" starts programs in its cache or in a temporary directory
	}
	return "zue-client"
}

// printCommands prints commands to try.
func (d *dev) printCommands() {
	zueClient := clientCommand(os.Args[0])
	hostAndPort := func(n *local.Node) string {
		host, port, _ := net.SplitHostPort(n.Address) // the node has checked it
		return host + " " + port
	}
	lastNode := d.cluster.Nodes[len(d.cluster.Nodes)-1]
	first, last := hostAndPort(d.cluster.Nodes[0]), hostAndPort(lastNode)
	fmt.Fprintf(d.stdout, "\nTry in another terminal:\n")
	if d.useTLS {
		fmt.Fprintf(d.stdout, "  export ZUE_TLS_CA=%s\n", d.tls.CAFile)
	}
	// zue-client needs ZUE_NODES unless the first node has its default address.
	if address := d.cluster.Nodes[0].Address; address != program.DefaultNodes(program.ServiceSettings) {
		fmt.Fprintf(d.stdout, "  export ZUE_NODES=%s\n", address)
	}
	for _, args := range []string{
		fmt.Sprintf("append %s user-17 \"logged in\"", first),
		fmt.Sprintf("read %s 1", last),
		"consume default --follow",
		"status",
		fmt.Sprintf("cluster transfer %d", lastNode.ID),
	} {
		fmt.Fprintf(d.stdout, "  %s %s\n", zueClient, args)
	}
	if d.useTLS {
		fmt.Fprintf(d.stdout, "  %s user add root --key-file %s\n", zueClient, d.cluster.SecretFile)
	}
	if d.withDemo {
		fmt.Fprintf(d.stdout, `
A demo shop is running, with orders, payments, page views and a queue of emails.
In the console, watch the group "analytics" fall behind, and look at the dead letters of the queue "mailer".
To send these emails again, run: %s group redrive mailer
`, zueClient)
	}
	fmt.Fprintf(d.stdout, "\nCtrl-C stops the cluster.\n")
}

// serve waits until ctx ends or a node stops.
func (d *dev) serve(ctx context.Context) error {
	tasks, ctx := errgroup.WithContext(ctx)
	for _, n := range d.cluster.Nodes {
		tasks.Go(func() error {
			select {
			case <-n.Member.Done():
				return fmt.Errorf("node %d stopped: %w", n.ID, n.Member.Err())
			case <-ctx.Done():
				return nil
			}
		})
	}
	return tasks.Wait()
}
