package location_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/location"
)

// startEcho starts a provider whose objects describe the request for them. It also is a token service, which puts its
// own host name into the key.
func startEcho(t *testing.T) (address string) {
	scope := regexp.MustCompile(`Credential=([^/]+)/\d+/([^/]+)/|$`)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPost {
			fmt.Fprintf(w, `<AssumeRoleResponse><AssumeRoleResult><Credentials><AccessKeyId>from-%s</AccessKeyId>
				<SecretAccessKey>secret</SecretAccessKey><SessionToken>token</SessionToken>
				<Expiration>2100-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleResult></AssumeRoleResponse>`, r.Host)
			return
		}
		fmt.Fprint(w, r.Host, r.URL.Path, " ", r.URL.Query().Get("sig"))
		fmt.Fprint(w, scope.FindStringSubmatch(r.Header.Get("Authorization"))[1:])
	}))
	t.Cleanup(server.Close)
	return server.Listener.Addr().String()
}

func TestS3Options(t *testing.T) {
	startProvider(t, wellBehaved) // for its environment
	address, config := startEcho(t), filepath.Join(t.TempDir(), "config")
	const profiles = `
[profile old]
aws_access_key_id = %s
aws_secret_access_key = secret
region = old-region
endpoint_url = http://old.test
[profile bare]
aws_access_key_id = bare-key
aws_secret_access_key = secret
[profile role]
role_arn = arn:aws:iam::123456789012:role/zue
source_profile = bare
services = role
[services role]
s3 =
  endpoint_url = http://s3.test
sts =
  endpoint_url = http://sts.test
`
	writeFile(t, config, fmt.Sprintf(profiles, "old-key"))
	t.Setenv("AWS_CONFIG_FILE", config)
	t.Setenv("AWS_REGION", "env-region")
	t.Setenv("AWS_ENDPOINT_URL", "http://env.test")
	t.Setenv("AWS_S3_ADDRESSING_STYLE", "virtual")
	for options, want := range map[string]string{
		"":                                   "tests.env.test/a [the-key env-region]",
		"?addressing=path&region=own":        "env.test/tests/a [the-key own]",
		"?endpoint=http://own.test:81":       "tests.own.test:81/a [the-key env-region]",
		"?profile=old":                       "old.test/tests/a [old-key old-region]",
		"?profile=old&region=own":            "old.test/tests/a [old-key own]",
		"?endpoint=http://own&profile=bare":  "own/tests/a [bare-key us-east-1]",
		"?profile=role":                      "s3.test/tests/a [from-sts.test us-east-1]",
		"?addressing=virtual&profile=old":    "tests.old.test/a [old-key old-region]",
		"?endpoint=http://own/s&profile=old": "own/s/tests/a [old-key old-region]",
	} {
		b, err := location.OpenAt(t.Context(), "s3://tests"+options, address)
		require.NoError(t, err)
		require.Equal(t, "s3://tests"+options, b.String())
		require.Equal(t, want, string(get(t, b, "a", 0, -1)), options)
	}

	t.Setenv("AWS_ENDPOINT_URL_S3", "http://env.test")
	b, err := location.OpenAt(t.Context(), "s3://tests?profile=bare", address)
	require.NoError(t, err)
	_, err = read(t.Context(), b, "a")
	require.ErrorContains(t, err, "HTTP response to HTTPS client", "a profile without an endpoint is at Amazon")

	b, err = location.OpenAt(t.Context(), "s3://tests/?region=own&profile=old", address)
	require.NoError(t, err)
	require.Equal(t, "s3://tests?profile=old&region=own", b.String())
	writeFile(t, config, fmt.Sprintf(profiles, "rotated"))
	require.Equal(t, "old.test/tests/a [rotated own]", string(get(t, b, "a", 0, -1)))
	require.NoError(t, os.Remove(config))
	require.Equal(t, "old.test/tests/a [rotated own]", string(get(t, b, "a", 0, -1)))
}

func TestAzureOptions(t *testing.T) {
	clearEnvironment(t)
	address, file := startEcho(t), filepath.Join(t.TempDir(), "old")
	t.Setenv("AZURE_STORAGE_CONNECTION_STRING", "BlobEndpoint=http://env.test;SharedAccessSignature=sig=env")
	writeFile(t, file, "BlobEndpoint=http://old.test;SharedAccessSignature=sig=first")
	b, err := location.OpenAt(t.Context(), "azblob://tests?connection-string-file="+file, address)
	require.NoError(t, err)
	require.Equal(t, "old.test/tests/a first[ ]", string(get(t, b, "a", 0, -1)))
	writeFile(t, file, "BlobEndpoint=http://old.test;SharedAccessSignature=sig=second")
	require.Equal(t, "old.test/tests/a second[ ]", string(get(t, b, "a", 0, -1)))
}

func TestInvalidOptions(t *testing.T) {
	startProvider(t, wellBehaved)
	for url, want := range map[string]string{
		"s3://b?hidden":                                        "the options of s3:// are addressing, endpoint, profile, region",
		"s3://b?region=a;hidden":                               "the options of s3:// are",
		"azblob://b?sig=hidden":                                "the options of azblob:// are account, connection-string-file",
		"s3://b?region=a&region=b":                             "option region: must be given only once",
		"s3://b/zue&profile=hidden":                            "must follow a ?",
		"s3://b?profile=":                                      "option profile: must be",
		"s3://b?profile=none":                                  `the profile "none" is neither in`,
		"s3://b?endpoint=host":                                 "option endpoint: must be a URL",
		"s3://b?endpoint=http://a:hidden@host":                 "must not have credentials",
		"s3://b?endpoint=http://a:hidden%40host":               "option endpoint: must be a URL",
		"s3://b?endpoint=http://host/?token=hidden":            "option endpoint: must be a URL",
		"azblob://b?connection-string-file=AccountKey=hidden":  "must be an absolute path",
		"azblob://b?account=name&connection-string-file=/file": "must not have both",
		"file:///dir?region=a":                                 "must not have options",
	} {
		_, err := location.Open(t.Context(), url, false)
		require.ErrorContains(t, err, want, url)
		require.NotContains(t, err.Error(), "hidden")
	}
}
