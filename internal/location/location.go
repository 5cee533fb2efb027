// Package location opens the bucket that a user has named: s3://name/prefix, file:///dir, or the path of a directory.
package location

import (
	"context"
	"errors"
	"net/url"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/zue-log/zue/storage/bucket"
)

var (
	bucketName = regexp.MustCompile(`^[A-Za-z0-9._-]+$`)
	scheme     = regexp.MustCompile(`^(?i:s3:|file:)|://`) // a mistyped URL must not become a directory
)

// IsURL reports whether a location has a scheme. Otherwise it is a path.
func IsURL(location string) bool { return scheme.MatchString(location) }

// Open returns the bucket at a location, without a request to it. If private is set, only their owner can read new files in a directory.
// S3's endpoint, region and credentials come from the environment and the files of the AWS SDK. Errors do not repeat the location,
// because a wrong one may contain a secret.
func Open(ctx context.Context, location string, private bool) (bucket.Bucket, error) {
	if !IsURL(location) {
		return bucket.Dir{Path: location, Private: private}, nil
	}
	u, err := url.Parse(location)
	switch {
	case strings.Contains(location, "@") && !strings.HasPrefix(location, "file:///"), strings.ContainsAny(location, "?#"):
		return nil, errors.New("must not have credentials or options: set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT_URL instead")
	case err != nil:
	case u.Scheme == "file" && strings.HasPrefix(location, "file:///"):
		return bucket.Dir{Path: filepath.Clean(u.Path), Private: private}, nil
	case u.Scheme == "s3" && bucketName.MatchString(u.Host):
		prefix := strings.Trim(u.Path, "/")
		odd := func(part string) bool { return part == "" || part == "." || part == ".." }
		if prefix == "" || !slices.ContainsFunc(strings.Split(prefix, "/"), odd) {
			return openS3(ctx, u.Host, prefix)
		}
	}
	return nil, errors.New("must be s3://name/prefix or file:///directory")
}
