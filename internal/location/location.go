// Package location opens the bucket that a user has named: s3://name/prefix, azblob://container/prefix, file:///dir, or
// the path of a directory. The URL of an object store may end with options, such as ?region=eu-west-1.
package location

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/url"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/zue-log/zue/storage/bucket"
	"github.com/zue-log/zue/storage/repository"
)

var (
	bucketName = regexp.MustCompile(`^[A-Za-z0-9._-]+$`)
	scheme     = regexp.MustCompile(`^(?i:s3:|azblob:|file:)|://`) // a mistyped URL must not become a directory
)

// ErrSyntax says that a text is not the URL of a bucket.
var ErrSyntax = errors.New("must be s3://name/prefix, azblob://container/prefix or file:///directory")

// services maps the URL scheme of each object store to the function that opens a bucket in it.
var services = map[string]func(ctx context.Context, name string, o options, dial dialFunc) (service, error){
	"s3":     openS3,
	"azblob": openAzure,
}

// IsURL reports whether a location has a scheme. Otherwise it is a path.
func IsURL(location string) bool { return scheme.MatchString(location) }

// The permissions of new files in a bucket that is a local directory, as the last argument of [Open].
const (
	PrivateFiles    = true // readable only by the account that has written them
	DefaultFileMode = false
)

// Open returns a client for the bucket at location, which is a URL such as s3://name/prefix, or a local directory. It
// sends no request yet. The flag private applies only to a directory, and makes new files readable only by their owner.
// Endpoints and credentials come from the URL's options and the environment: see docs/guides/providers.md. Errors do
// not quote the location, because a mistyped one may contain a secret. Requests fail soon, unless ctx comes from
// [WithPatience].
func Open(ctx context.Context, location string, private bool) (bucket.Bucket, error) {
	dialer := &net.Dialer{Timeout: dialTimeout}
	return open(ctx, location, private, dialer.DialContext)
}

// open returns a client for the bucket at a URL or in a local directory. It implements [Open], with a dial function
// that tests can replace.
func open(ctx context.Context, location string, private bool, dial dialFunc) (bucket.Bucket, error) {
	if !IsURL(location) {
		return bucket.Dir{Path: location, Private: private}, nil
	}
	u, err := url.Parse(location)
	switch {
	case strings.Contains(location, "@") && !strings.HasPrefix(location, "file:///"),
		strings.Contains(location, "#"):
		return nil, errors.New("must not have credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY instead, " +
			"or AZURE_STORAGE_CONNECTION_STRING for Azure")
	case err != nil: // ends in ErrSyntax, because err would quote the URL
	case u.Scheme == "file" && strings.Contains(location, "?"):
		return nil, errors.New("must not have options, because it is a directory")
	case u.Scheme == "file" && strings.HasPrefix(location, "file:///"):
		return bucket.Dir{Path: filepath.Clean(u.Path), Private: private}, nil
	case services[u.Scheme] != nil && bucketName.MatchString(u.Host):
		prefix := strings.Trim(u.Path, "/")
		odd := func(part string) bool { return part == "" || part == "." || part == ".." }
		if prefix != "" && slices.ContainsFunc(strings.Split(prefix, "/"), odd) {
			return nil, ErrSyntax
		}
		for name := range optionRules[u.Scheme] {
			if strings.Contains(prefix, "&"+name+"=") {
				return nil, fmt.Errorf("option %s: the first option must follow a ? instead of an &", name)
			}
		}
		o, err := parseOptions(u)
		if err != nil {
			return nil, err
		}
		s, err := services[u.Scheme](ctx, u.Host, o, dial)
		if err != nil {
			return nil, err
		}
		b := &remote{service: s, scheme: u.Scheme, name: u.Host, prefix: prefix, options: o}
		b.patience, _ = ctx.Value(patienceKey{}).(*patience)
		if u.Scheme == "azblob" {
			b.emptyFolders = &emptyFolders{keys: map[string]bool{}}
		}
		return b, nil
	}
	return nil, ErrSyntax
}

// settingsFileError hides that the error of a file with settings is [fs.ErrNotExist], which callers would take for a
// missing object.
func settingsFileError(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return errors.New(err.Error())
	}
	return err
}

// FindSuccession returns the cluster that has replaced the one whose backup is in b, or nil.
func FindSuccession(ctx context.Context, b bucket.Bucket) (*repository.Succession, error) {
	open := func(name string) (bucket.Bucket, error) { return Open(ctx, name, DefaultFileMode) }
	succession, err := repository.FindSuccession(ctx, b, open)
	if err != nil {
		return nil, fmt.Errorf("check whether a promoted standby has replaced the cluster of %s: %w", b, err)
	}
	return succession, nil
}
