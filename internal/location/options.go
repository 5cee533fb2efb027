package location

import (
	"fmt"
	"maps"
	"net/url"
	"regexp"
	"slices"
	"strings"
)

// options are the parameters in the query of a location's URL, by name. They say where the bucket and its credentials
// are, but are never secret themselves.
type options map[string]string

// optionRule says which values an option can have. The patterns keep out passwords in endpoints, connection strings,
// and all characters that would have to be escaped in a URL or in a list with commas.
type optionRule struct {
	pattern     *regexp.Regexp
	description string
}

var (
	addressingRule = optionRule{regexp.MustCompile(`^(auto|path|virtual)$`), "auto, path or virtual"}
	endpointRule   = optionRule{regexp.MustCompile(`^https?://[\w.:\[\]-]+(/[\w./-]*)?$`), "a URL such as https://host"}
	nameRule       = optionRule{regexp.MustCompile(`^[\w.-]+$`), "a name with only letters, digits, _, . and -"}
	pathRule       = optionRule{regexp.MustCompile(`^/[\w./-]+$`), "an absolute path of letters, digits, _, . and -"}
)

// optionRules has the options of each URL scheme.
var optionRules = map[string]map[string]optionRule{
	"s3":     {"addressing": addressingRule, "endpoint": endpointRule, "profile": nameRule, "region": nameRule},
	"azblob": {"account": {accountName, "the name of a storage account"}, "connection-string-file": pathRule},
}

// parseOptions returns the options of a location. Its errors quote nothing that the user has typed, which may be a
// secret.
func parseOptions(u *url.URL) (options, error) {
	rules := optionRules[u.Scheme]
	errUnknown := fmt.Errorf("must not have credentials or unknown options: the options of %s:// are %s",
		u.Scheme, strings.Join(slices.Sorted(maps.Keys(rules)), ", "))
	query, err := url.ParseQuery(u.RawQuery)
	if err != nil {
		return nil, errUnknown
	}
	o := options{}
	for name, values := range query {
		rule, known := rules[name]
		switch {
		case !known:
			return nil, errUnknown
		case len(values) > 1:
			return nil, fmt.Errorf("option %s: must be given only once", name)
		case !rule.pattern.MatchString(values[0]):
			return nil, fmt.Errorf("option %s: must be %s", name, rule.description)
		}
		o[name] = values[0]
	}
	return o, nil
}

// String returns the end of the location's URL. It sorts the options, because locations are compared as text.
func (o options) String() string {
	text, separator := "", "?"
	for _, name := range slices.Sorted(maps.Keys(o)) {
		text += separator + name + "=" + o[name]
		separator = "&"
	}
	return text
}
