package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math"
	"net"
	"os"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/zue-log/zue/internal/location"
	"github.com/zue-log/zue/internal/pki"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/internal/usertext"
	"github.com/zue-log/zue/replication"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/limit"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
)

// envPrefix starts the names of the environment variables that set flags.
const envPrefix = "ZUE_"

// config holds the settings of the command line, the environment and the file of --config.
type config struct {
	member server.MemberOptions // most flags set it directly

	// The flags that need a conversion.
	addressFlags
	setupFlags
	sync, compression   string
	tlsMode, console    string
	oidcCAFile          string
	bucket              string
	formerBuckets       []string
	protocols           []string
	keepQuorum          bool
	logFormat, logLevel string

	warnings []warning // logged when the server starts
}

// addressFlags say where the server listens, and which node it is.
type addressFlags struct {
	portText       string // "": not set
	port           uint16
	listen         string // "": see listenHost
	externalListen string // host:port, or only a port; "": none
	peers          string
	confSource     string // cluster.conf or the setting with the peers, as the user wrote it; "": none
	nodeID, join   uint16 // 0: not set
}

// warning is a problem with the configuration, which is logged when the server starts.
type warning struct {
	message string
	attrs   []any // names and values, as in slog
}

const allowAnonymousUsage = "serve clients from public addresses although the cluster has no users"

// flags declares the flags in the order of --help and of docs/reference/flags-server.md.
func (c *config) flags(f *pflag.FlagSet) {
	f.SortFlags = false
	f.String("config", "", "YAML `file` with flags, on lines such as \"data-dir: /var/lib/zue\"")
	f.StringVar(&c.portText, "port", "", "`port` to listen on, instead of <port> (default as in --peers, or 9000)")
	f.StringVar(&c.member.Dir, "data-dir", "", "`directory` of the log, instead of <data_dir>")
	f.StringVar(&c.peers, "peers", "",
		"`addresses` of nodes 1, 2, ... as host:port with commas, instead of <cluster.conf>")
	f.Uint16Var(&c.nodeID, "node-id", 0,
		"`number` of this node in --peers (default the node with this machine's host name)")
	f.StringVar(&c.sync, "sync", "always", "`policy` for syncing appends to disk: "+
		"always (before acknowledging them), never, or an interval such as interval=50ms")
	f.StringVar(&c.listen, "listen", "",
		"`address` to listen on (default 127.0.0.1, or the host at which other nodes reach this one)")
	f.StringVar(&c.member.Advertise, "advertise", "", "`host:port` at which other nodes and clients reach this "+
		"server (default as in cluster.conf, or in the cluster)")
	f.StringVar(&c.externalListen, "external-listen", "",
		"`port`, or address:port, of a second listener, for clients in another network")
	f.StringVar(&c.member.ExternalAdvertise, "external-advertise", "",
		"`host:port` at which clients reach --external-listen")
	f.StringVar(&c.member.Rack, "rack", "",
		"`name` of this machine's rack or zone; Kafka consumers with the same client.rack read from this node")
	f.Uint16Var(&c.join, "join", 0,
		"start a new node with this `number`, which waits until \"zue-client cluster add\" adds it to a cluster")
	f.BoolVar(&c.keepQuorum, "keep-quorum", false,
		"after SIGTERM or SIGINT, keep running for as long as the cluster would lose its quorum without this node")
	f.StringVar(&c.topicsFile, "topics-file", "",
		"`file` with topics to create if they do not exist, on lines such as \"orders partitions=4\"")
	f.StringArrayVar(&c.topics, "topics", nil, "`lines` like those of --topics-file, without a file")
	f.StringVar(&c.adminPasswordFile, "admin-password-file", "",
		"`file` with the password of the first user; clients must authenticate from the start")
	f.StringVar(&c.adminUser, "admin-user", defaultAdmin, "`name` of the first user, an administrator")
	f.BoolVar(&c.member.Server.AllowAnonymous, "allow-anonymous", false, allowAnonymousUsage)
	f.StringSliceVar(&c.protocols, "protocols", []string{"zue", "http", "kafka"},
		"`protocols` that the port serves: zue, and optionally http and kafka")
	f.StringSliceVar(&c.member.HTTP.Hosts, "http-host", nil,
		"`name` under which browsers or Prometheus reach this server, besides its IP addresses")
	f.StringSliceVar(&c.member.HTTP.Origins, "http-origin", nil,
		"`origin` of a web page that may use the HTTP API, such as https://app.example")
	f.StringVar(&c.console, "console", "read-write", "`mode` of the console and the HTTP API: read-write, or read-only")
	f.BoolVar(&c.member.HTTP.Pprof, "pprof", false, "serve Go's profiles at /debug/pprof/")
	f.StringVar(&c.member.SecretFile, "cluster-secret-file", "",
		"`file` with the secret that the nodes of the cluster share")
	f.StringVar(&c.member.TLS.CertFile, "tls-cert", "", "`file` with this server's certificate; turns TLS on")
	f.StringVar(&c.member.TLS.KeyFile, "tls-key", "", "`file` with the private key of the certificate")
	f.StringVar(&c.member.TLS.CAFile, "tls-ca", "",
		"`file` with the certificate authorities (CAs) that sign the certificates of nodes")
	f.StringVar(&c.member.TLS.ClientCAFile, "tls-client-ca", "",
		"`file` with the certificate authorities (CAs) that sign the client certificates of users (mTLS)")
	f.StringVar(&c.tlsMode, "tls", "",
		"`mode` of TLS: required, optional while a cluster migrates to TLS, or off for a server that has required it "+
			"(default required with --tls-cert)")
	c.oidcFlags(f)
	c.member.Storage.SegmentBytes = storage.DefaultSegmentBytes
	f.Var(program.SizeFlag(&c.member.Storage.SegmentBytes), "segment-size", "size of a segment file, 16KiB to 1GiB")
	f.DurationVar(&c.member.Deadlines.Min, "min-deadline", server.DefaultMinDeadline,
		"treat a topic's segment.ms and max.compaction.lag.ms as at least this long; "+
			"a shorter --segment-age or --max-compaction-lag lowers this minimum")
	f.DurationVar(&c.member.CleanInterval, "clean-interval", 0,
		"look for records to remove this often (default 10s, or a sixth of a shorter deadline)")
	f.StringVar(&c.bucket, "bucket", "", "keep a continuous backup and tiered records at this `location`: "+
		"s3://name/prefix, azblob://container/prefix or file:///directory; none: end the backup")
	f.StringSliceVar(&c.formerBuckets, "former-bucket", nil,
		"copy the tiered records that are missing from --bucket from these `locations`")
	f.DurationVar(&c.member.Backup.ScrubInterval, "bucket-scrub-interval", replication.DefaultBackupScrubInterval,
		"read the whole bucket this often, to find damage; 0: never")
	f.StringVar(&c.compression, "compression", "none",
		"`codec` for records that clients send one by one: none, gzip, snappy, lz4, zstd")
	c.member.Storage.IndexInterval = storage.DefaultIndexInterval
	f.Var(program.SizeFlag(&c.member.Storage.IndexInterval), "index-interval",
		"add an index entry after this many `bytes` of log, 64 to 1048576")
	f.IntVar(&c.member.Server.MaxConnections, "max-connections", 0,
		"maximum `number` of client connections (default 20000, or 5000 with TLS; "+
			"fewer with less than 512MiB of --max-memory, or a low ulimit -n)")
	f.Var(program.SizeFlag(&c.member.Server.MaxMemory), "max-memory",
		"memory budget, which determines the limits for requests, groups and replication (default 512MiB, "+
			"or 3/4 of the cgroup's limit if that is less)")
	c.member.Server.ScrubRate = server.DefaultScrubRate
	c.member.CatchUpRate = replication.DefaultCatchUpRate
	f.DurationVar(&c.member.Server.ScrubInterval, "scrub-interval", server.DefaultScrubInterval,
		"check the whole log for damage this often; 0: never")
	f.Var(program.RateFlag(&c.member.Server.ScrubRate), "scrub-rate", "bytes per second that the check for damage reads")
	f.Var(program.RateFlag(&c.member.CatchUpRate), "catch-up-rate",
		"bytes per second sent to lagging followers while clients are appending")
	c.settingFlags(f)
	f.StringVar(&c.logFormat, "log-format", "text", "`format` of log lines: text, json")
	f.StringVar(&c.logLevel, "log-level", "info", "lowest `level` of log lines: debug, info, warn, error")
}

// envVariable returns the name of the environment variable that sets a flag, such as ZUE_DATA_DIR for "data-dir".
func envVariable(flag string) string {
	return envPrefix + strings.ToUpper(strings.ReplaceAll(flag, "-", "_"))
}

// argumentFlags lists the flags that correspond to the positional arguments, in the order of the arguments.
var argumentFlags = []string{"port", "data-dir", "peers", "node-id"}

// applyEnvironment sets each flag from its environment variable, unless the command line gives the value as a flag or
// as a positional argument. An empty variable counts as not set. For use in error messages, settings maps each flag's
// name to the form in which the user wrote it: "--sync bad" or "ZUE_SYNC=bad".
func applyEnvironment(f *pflag.FlagSet, args []string) (settings map[string]string, err error) {
	var errs []error
	settings = map[string]string{}
	f.VisitAll(func(flag *pflag.Flag) {
		settings[flag.Name] = program.FormatFlag(flag.Name, flag.Value.String())
		name := envVariable(flag.Name)
		text := os.Getenv(name)
		replaced := slices.Contains(argumentFlags[:len(args)], flag.Name)
		if replaced && flag.Changed {
			errs = append(errs, fmt.Errorf("%s: leave it out, because a positional argument already sets it",
				settings[flag.Name]))
		}
		if text == "" || flag.Changed || replaced || flag.Name == "help" || flag.Name == "version" {
			return
		}
		settings[flag.Name] = name + "=" + program.Visible(text)
		if err := flag.Value.Set(text); err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", settings[flag.Name], err))
		}
	})
	return settings, errors.Join(errs...)
}

// unknownVariables returns a warning for each ZUE_ environment variable that corresponds to no flag.
func unknownVariables(f *pflag.FlagSet) (warnings []warning) {
	for _, v := range os.Environ() {
		name, _, _ := strings.Cut(v, "=")
		flag, ours := strings.CutPrefix(name, envPrefix)
		if !ours {
			continue
		}
		isFlag := f.Lookup(strings.ToLower(strings.ReplaceAll(flag, "_", "-"))) != nil
		// The packaged systemd unit uses ZUE_ARGS, and zue-client uses the other three.
		usedElsewhere := slices.Contains([]string{"ARGS", "NODES", "USER", "PASSWORD_FILE"}, flag)
		if !isFlag && !usedElsewhere {
			warnings = append(warnings, warning{
				"this environment variable is not a server setting, and has no effect",
				[]any{"variable", name},
			})
		}
	}
	return warnings
}

// flagError rewords an error of the flag parser: an invalid value becomes a [program.ValueError], and anything else a
// usage error.
func flagError(_ *cobra.Command, err error) error {
	if !errors.As(err, new(*pflag.InvalidValueError)) {
		return program.Usagef("%w", err)
	}
	return program.ValueError{Err: program.FlagError(err)}
}

// parseSync parses the value of --sync.
func parseSync(text string) (storage.SyncPolicy, error) {
	if interval, ok := strings.CutPrefix(text, "interval="); ok {
		d, err := units.ParseDuration(interval)
		if err == nil && d == 0 {
			err = errors.New("must be more than 0")
		}
		return storage.SyncInterval(d), err
	}
	policy, err := storage.ParseSyncPolicy(text)
	if err != nil {
		return policy, errors.New("must be always, never, or an interval such as interval=50ms")
	}
	return policy, nil
}

// checker is a function that records an error about a flag unless its argument ok is true. Collecting the errors lets
// the server report all invalid flags at once.
type checker func(ok bool, flag, format string, args ...any)

// read sets c from the arguments, the flags and the environment. The error has a line for each invalid value.
func (c *config) read(args []string, flags *pflag.FlagSet, stderr io.Writer) error {
	c.warnings = append(c.warnings, unknownVariables(flags)...)
	settings, err := applySettings(flags, args)
	if err != nil && flags.Lookup("config").Value.String() != "" {
		return err // the checks below would complain about everything that an unreadable file did not set
	}
	errs := []error{err}
	check := func(ok bool, flag, format string, args ...any) {
		if !ok {
			errs = append(errs, fmt.Errorf("%s: %w", settings[flag], fmt.Errorf(format, args...)))
		}
	}
	errs = append(errs, c.readArguments(args, settings["peers"]), c.readSetup(check, flags))
	c.readAddresses(check, flags)
	c.member.Storage.Sync, err = parseSync(c.sync)
	check(err == nil, "sync", "%v", err)
	c.member.Storage.Compression, err = batch.ParseCodec(c.compression)
	check(err == nil, "compression", "must be none, gzip, snappy, lz4 or zstd")
	var level slog.Level
	check(level.UnmarshalText([]byte(c.logLevel)) == nil, "log-level", mustBeLevel)
	check(c.logFormat == "text" || c.logFormat == "json", "log-format", "must be text or json")
	logger := newLogger(c.logFormat, level, stderr)
	c.member.Storage.Logger, c.member.Server.Logger = logger, logger
	c.readNumbers(check)
	c.checkSettings(check)
	c.member.Server.MaxMemory, err = planMemory(c.member.Server.MaxMemory, limit.CgroupMemory(os.DirFS("/")))
	errs = append(errs, err)
	c.readTLS(check, flags)
	isUnknown := func(protocol string) bool { return !slices.Contains([]string{"zue", "http", "kafka"}, protocol) }
	check(slices.Contains(c.protocols, "zue") && !slices.ContainsFunc(c.protocols, isUnknown),
		"protocols", "must be zue, and optionally http and kafka, separated by commas")
	c.readHTTP(check)
	errs = append(errs, c.readBucket(check, flags), c.readOIDC())
	c.member.Server.NoKafka = !slices.Contains(c.protocols, "kafka")
	c.readMembership(check, flags, args)
	c.warnHosts()
	c.warnUnreadable()
	return withOrigins(flags, errors.Join(errs...))
}

// readMembership validates the flags with which a node joins a cluster: --join, --node-id and --cluster-secret-file.
// Each call of check records an error about a flag unless its condition holds.
func (c *config) readMembership(check checker, flags *pflag.FlagSet, args []string) {
	check(c.join != 0 || !flags.Changed("join"), "join", "must be a number from 1 to %d", core.MaxNodeID)
	check(c.join <= core.MaxNodeID, "join", "must be a number from 1 to %d", core.MaxNodeID)
	check(c.join == 0 || len(args) < 4, "join",
		"leave out <cluster.conf> and <node_id>: the cluster tells the new node about the others")
	check(c.join == 0 || c.peers == "", "join", "leave it out: with --peers, a new node also waits until it is added")
	check(c.nodeID <= 1 || c.peers != "", "node-id", "needs --peers")
	check(c.member.SecretFile != "" || !flags.Changed("cluster-secret-file"), "cluster-secret-file",
		"must be the name of a file")
	if c.member.SecretFile != "" {
		c.member.SecretFile = program.FromCaller(c.member.SecretFile)
		err := c.readSecret()
		check(err == nil, "cluster-secret-file", "%w", err)
	}
}

// readArguments reads the port, the data directory and the cluster configuration, from the positional arguments or else
// from the equivalent flags. peers is --peers or ZUE_PEERS as the user wrote it, for error messages.
func (c *config) readArguments(args []string, peers string) error {
	var errs []error
	if len(args) > 0 {
		c.portText = args[0]
	} else if c.portText == "" || isServiceLink(c.portText) {
		c.portText, c.port = "", defaultPort
	}
	if len(args) > 0 || c.portText != "" {
		port, err := units.ParseBetween[uint16](c.portText, 0, math.MaxUint16)
		if err != nil {
			errs = append(errs, fmt.Errorf("port %q: %w", c.portText, err))
		}
		c.port = port
	}
	if len(args) > 1 {
		c.member.Dir = args[1]
	}
	if c.member.Dir == "" && len(args) < 2 {
		errs = append(errs, errors.New("missing: <data_dir>, or --data-dir, or data-dir in the file of --config"))
	} else if c.member.Dir == "" {
		errs = append(errs, errors.New("data directory \"\": must not be empty"))
	}
	// Under "bazel run", resolve a relative path against the user's directory.
	c.member.Dir = program.FromCaller(c.member.Dir)
	var err error
	switch {
	case len(args) == 4:
		err = c.readCluster(args[2], args[3])
	case c.peers != "":
		err = c.readPeers(peers)
	}
	if err == nil && c.hasClusterConf() {
		err = c.checkOwnNode()
	}
	return errors.Join(append(errs, err)...)
}

// readAddresses checks the flags for listeners and their addresses.
func (c *config) readAddresses(check checker, flags *pflag.FlagSet) {
	m := &c.member
	check(c.listen != "" || !flags.Changed("listen"), "listen", "must be an address; 0.0.0.0 listens on all")
	readAddress := func(flag string, address *string) {
		if *address != "" || flags.Changed(flag) {
			err := server.CheckAddress(*address)
			check(err == nil, flag, "%v", err)
		}
		// A template such as "[$(HOST_IP)]:9092" also puts an IPv4 address in brackets, which URLs do not allow.
		if host, port, err := net.SplitHostPort(*address); err == nil {
			*address = net.JoinHostPort(host, port)
		}
	}
	readAddress("advertise", &m.Advertise)
	readAddress("external-advertise", &m.ExternalAdvertise)
	check(len(m.Rack) <= server.MaxRack, "rack", "must have at most %d bytes", server.MaxRack)
	check(m.ExternalAdvertise == "" || c.externalListen != "", "external-advertise", "needs --external-listen")
	if c.externalListen == "" {
		return
	}
	check(m.ExternalAdvertise != "", "external-listen",
		"needs --external-advertise, the host:port at which clients reach it")
	_, port, err := c.externalAddress()
	check(err == nil, "external-listen",
		"must be a port from 1 to 65535, or an address and a port, such as 0.0.0.0:9092")
	check(err != nil || port != c.port, "external-listen", "must differ from the server's main port")
}

// externalAddress returns the parts of --external-listen. If it has only a port, the host is that of the first
// listener.
func (c *config) externalAddress() (host string, port uint16, err error) {
	host, text, err := net.SplitHostPort(c.externalListen)
	if err != nil {
		host, text = c.listen, c.externalListen
	}
	port, err = units.ParseBetween[uint16](text, 1, math.MaxUint16)
	return host, port, err
}

// readTLS validates the TLS flags, and completes c.member.TLS from them.
func (c *config) readTLS(check checker, flags *pflag.FlagSet) {
	o := &c.member.TLS
	hasCert := o.CertFile != ""
	inCluster := len(c.member.Conf.Nodes) > 1 || c.join != 0
	if !flags.Changed("tls-ca") {
		// ZUE_TLS_CA may have been set for zue-client, so ignore it unless the server can use it.
		mayDialNodes := hasCert && (inCluster || isNodeCertificate(o.CertFile, o.KeyFile))
		if !mayDialNodes {
			o.CAFile = ""
		}
	}
	check(slices.Contains([]string{"", "required", "optional", "off"}, c.tlsMode), "tls",
		"must be required, optional or off")
	o.Off = c.tlsMode == "off"
	if hasCert {
		check(!o.Off, "tls", "leave out --tls-cert")
		check(o.KeyFile != "", "tls-cert", "needs --tls-key")
		check(o.CAFile != "" || !inCluster, "tls-cert",
			"needs --tls-ca in a cluster, to check the certificates of other nodes")
	} else {
		check(c.tlsMode == "" || o.Off, "tls", "needs --tls-cert")
		check(o.KeyFile == "", "tls-key", "needs --tls-cert")
		check(o.CAFile == "", "tls-ca", "needs --tls-cert")
		check(o.ClientCAFile == "", "tls-client-ca", "needs --tls-cert")
	}
	// Under "bazel run", resolve relative paths against the user's directory.
	o.CertFile = program.FromCaller(o.CertFile)
	o.KeyFile = program.FromCaller(o.KeyFile)
	o.CAFile = program.FromCaller(o.CAFile)
	o.ClientCAFile = program.FromCaller(o.ClientCAFile)
	o.Optional = c.tlsMode == "optional"
}

// readHTTP validates the HTTP flags, and completes c.member.HTTP from them.
func (c *config) readHTTP(check checker) {
	o := &c.member.HTTP
	o.Off = !slices.Contains(c.protocols, "http")
	o.ReadOnly = c.console == "read-only"
	check(o.ReadOnly || c.console == "read-write", "console", "must be read-write or read-only")
	check(!slices.ContainsFunc(o.Hosts, cannotMatchHost), "http-host",
		"must be an exact name, without a port or a wildcard, such as zue.example")
	isInvalid := func(origin string) bool { return !originPattern.MatchString(origin) }
	check(!slices.ContainsFunc(o.Origins, isInvalid), "http-origin",
		"must be a scheme and a host in lower case, without a path, "+
			"such as https://app.example or http://localhost:3000")
}

// cannotMatchHost reports whether a value of --http-host could never equal the host name of a request, because it
// contains a port, a path, a wildcard or a space.
func cannotMatchHost(name string) bool {
	return net.ParseIP(name) == nil && strings.ContainsAny(name, ":/* ")
}

// readBucket validates the --bucket flags, and opens the buckets. Its error does not quote the location, which may
// contain a secret.
func (c *config) readBucket(check checker, flags *pflag.FlagSet) (err error) {
	o := &c.member.Backup
	if !flags.Changed("bucket-keep") && os.Getenv(envVariable("bucket-keep")) == "" {
		o.BackupRetention = 0 // the same default, but the server can tell that the flag is missing
	}
	check(o.ScrubInterval == 0 || o.ScrubInterval >= time.Second, "bucket-scrub-interval", "must be at least 1s, or 0")
	if o.ScrubInterval == 0 {
		o.ScrubInterval = -1 // never
	}
	for _, flag := range []string{"bucket-interval", "bucket-keep", "bucket-scrub-interval", "former-bucket"} {
		check(c.bucket != "" || !flags.Changed(flag), flag, "needs --bucket")
	}
	if c.bucket == "" && !flags.Changed("bucket") {
		return nil
	}
	if c.bucket == "none" {
		c.member.Server.NoBucket = true
		return nil
	}
	for _, former := range c.formerBuckets {
		b, err := openBucket("former-bucket", former, location.DefaultFileMode)
		if err != nil {
			return err
		}
		o.FormerBuckets = append(o.FormerBuckets, b)
	}
	o.Bucket, err = openBucket("bucket", c.bucket, location.PrivateFiles)
	return err
}

// openBucket opens the bucket at url. flag names the flag that gave the URL, for error messages.
// If private is true and the bucket is a directory, new files are readable only by their owner.
func openBucket(flag, url string, private bool) (bucket.Bucket, error) {
	if !location.IsURL(url) {
		return nil, fmt.Errorf("--%s: %w", flag, location.ErrSyntax)
	}
	b, err := location.Open(context.Background(), url, private)
	if err != nil {
		return nil, fmt.Errorf("--%s: %w", flag, err)
	}
	return b, nil
}

// originPattern matches what browsers send as the origin of a page.
var originPattern = regexp.MustCompile(`^https?://([a-z0-9._-]+|\[[0-9a-f:]+\])(:[0-9]+)?$`)

// isNodeCertificate reports whether files have a certificate with which a server can connect to other nodes.
func isNodeCertificate(certFile, keyFile string) bool {
	pair, err := usertext.LoadKeyPair(program.FromCaller(certFile), program.FromCaller(keyFile))
	return err == nil && pki.IsNode(pair.Leaf)
}

// readNumbers validates the numeric flags. For sizes and counts, 0 selects the default.
func (c *config) readNumbers(check checker) {
	within := func(n, least, most int64) bool { return n == 0 || least <= n && n <= most }
	check(within(c.member.Storage.SegmentBytes, storage.MinSegmentBytes, storage.MaxSegmentBytes),
		"segment-size", "must be between %v and %v",
		units.ExactSize(storage.MinSegmentBytes), units.ExactSize(storage.MaxSegmentBytes))
	check(within(int64(c.member.Storage.IndexInterval), storage.MinIndexInterval, storage.MaxIndexInterval),
		"index-interval", "must be between %d and %d", storage.MinIndexInterval, storage.MaxIndexInterval)
	const interval = "must be at least 1ms"
	check(c.member.Deadlines.Min >= time.Millisecond, "min-deadline", interval)
	check(within(int64(c.member.CleanInterval), int64(time.Millisecond), math.MaxInt64), "clean-interval", interval)
	check(c.member.Server.MaxConnections >= 0, "max-connections", "must be at least 1")
	check(within(c.member.Server.MaxMemory, server.MinMaxMemory, maxMaxMemory), "max-memory",
		"must be between %v and %v", units.ExactSize(server.MinMaxMemory), units.ExactSize(maxMaxMemory))

	// The flag uses 0 for "never", but the server's options use -1.
	if c.member.Server.ScrubInterval == 0 {
		c.member.Server.ScrubInterval = -1 // never
	}
}

// The address and the port on which a single server listens.
const (
	defaultListen = "127.0.0.1"
	defaultPort   = 9000
)

const mustBeLevel = "must be debug, info, warn or error"

// newLogger returns a logger that writes text, or JSON if format is "json".
func newLogger(format string, level slog.Level, w io.Writer) *slog.Logger {
	o := slog.HandlerOptions{Level: level}
	if format == "json" {
		return slog.New(slog.NewJSONHandler(w, &o))
	}
	return slog.New(slog.NewTextHandler(w, &o))
}
