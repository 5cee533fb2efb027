package topics

import (
	"context"
	"net/http"
	"net/url"
	"strings"

	"github.com/spf13/pflag"
	"github.com/twmb/franz-go/pkg/sr"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/internal/importer"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/usertext"
	"github.com/zue-log/zue/net/api"
)

// registrySource holds the flags about the schema registry of an import. A registry usually has other credentials than
// its Kafka cluster, so none of the other --from flags applies to it.
type registrySource struct {
	cli.Profile
	url, tokenFile, exclude string
	skip, allowUndecodable  bool
}

func (s *registrySource) flags(f *pflag.FlagSet) {
	f.StringVar(&s.url, "from-registry", "", "also copy the schemas of the schema registry at this `URL`")
	f.StringVar(&s.CAFile, "from-registry-tls-ca", "", "for the registry, trust the CA certificates in this `file`")
	f.StringVar(&s.CertFile, "from-registry-tls-cert", "", "`file` with a client certificate for the registry")
	f.StringVar(&s.CertKeyFile, "from-registry-tls-key", "", "`file` with the private key of --from-registry-tls-cert")
	f.StringVar(&s.User, "from-registry-user", "", "user `name` or API key for basic authentication to the registry")
	f.StringVar(&s.PasswordFile, "from-registry-password-file", "",
		"`file` with the password of --from-registry-user (default: ask on the terminal)")
	f.StringVar(&s.tokenFile, "from-registry-token-file", "", "`file` with a bearer token for the registry")
	f.StringVar(&s.exclude, "exclude-subjects", "", "skip subjects whose whole name matches this regular `expression`")
	f.BoolVar(&s.skip, "skip-schemas", false, "import without --from-registry although Zue has schemas")
	f.BoolVar(&s.allowUndecodable, "allow-undecodable", false,
		"copy the schemas of --from-registry even if sampled records do not fit them")
}

// check returns a usage error if the flags are incomplete or contradict each other.
func (s *registrySource) check() error {
	u, err := url.Parse(s.url)
	switch {
	case s.url == "" && s.CAFile+s.CertFile+s.CertKeyFile+s.User+s.PasswordFile+s.tokenFile+s.exclude != "",
		s.url == "" && s.allowUndecodable:
		return program.Usagef("missing: --from-registry")
	case s.url == "":
		return nil
	case s.skip:
		return program.Usagef("--from-registry and --skip-schemas cannot be combined")
	case s.User != "" && s.tokenFile != "":
		return program.Usagef("--from-registry-user and --from-registry-token-file cannot be combined")
	case strings.Contains(s.url, "@"):
		return program.Usagef("--from-registry: must have no credentials: use --from-registry-user")
	case err != nil || u.Scheme != "http" && u.Scheme != "https":
		return program.Usagef("--from-registry %s: must be a URL, such as http://registry:8081", s.url)
	case u.Scheme == "http" && s.CAFile+s.CertFile != "":
		return program.Usagef("--from-registry %s: must begin with https:// to use TLS", s.url)
	}
	return nil
}

// configure sets the options about schemas. The registry's client uses transport.
func (s *registrySource) configure(ctx context.Context, o *importer.Options, transport *http.Transport) (err error) {
	o.SkipSchemas, o.AllowUndecodable = s.skip, s.allowUndecodable
	if err := s.check(); err != nil || s.url == "" {
		return err
	}
	if o.ExcludeSubjects, err = wholeName("--exclude-subjects", s.exclude); err != nil {
		return err
	}
	var auth cli.Auth
	if err := auth.Read(ctx, s.Profile); err != nil {
		return program.Usagef("%s", strings.ReplaceAll(err.Error(), "--", "--from-registry-"))
	}
	transport.TLSClientConfig = auth.TLS
	options := []sr.ClientOpt{sr.URLs(s.url), sr.HTTPClient(&http.Client{Transport: transport})}
	if auth.User != "" {
		options = append(options, sr.BasicAuth(auth.User, auth.Password))
	}
	if s.tokenFile != "" {
		// The file is read for each request, because an import can outlast a token.
		options = append(options, sr.PreReq(func(r *http.Request) error {
			token, err := usertext.ReadFile(program.FromCaller(s.tokenFile))
			r.Header.Set("Authorization", "Bearer "+strings.TrimSpace(string(token)))
			return err
		}))
	}
	o.Registry, err = sr.NewClient(options...)
	return err
}

// warnOfImportMode tells the user after "import abort" that the import has left the registry closed for clients.
func (a *app) warnOfImportMode(ctx context.Context, c *client.Client) {
	settings, err := client.Call(a.Limit(ctx), c, api.GetSchemaSettings, api.SchemaScope{})
	if err == nil && settings.Effective.Mode == api.ModeImport {
		a.Warn("the imported schemas remain, and the registry stays in the mode IMPORT: %s",
			importer.OpenRegistryAdvice)
	}
}
