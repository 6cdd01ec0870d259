package trypact

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"log/slog"
	"net/http"
	"strconv"
	"strings"
	"time"
)

// The largest difference between the timestamp of a call and this machine's clock.
const tolerance = 5 * time.Minute

var errNoSecret = errors.New("the participant has no signing secret, so it rejects all calls; " +
	"pass the secret that `trypact participant add` has printed")

// keyOf returns no key for an empty secret, because tests and tools run without the secret.
func keyOf(secret string) ([]byte, error) {
	if text := strings.TrimSpace(secret); text == "" || text == "whsec_" {
		slog.Warn("trypact: " + errNoSecret.Error())
		return nil, nil
	}
	key, err := []byte(secret), error(nil)
	if encoded, found := strings.CutPrefix(secret, "whsec_"); found {
		key, err = base64.StdEncoding.DecodeString(encoded)
	}
	if err != nil {
		return nil, errors.New("trypact: the signing secret is invalid; " +
			"pass the secret that `trypact participant add` has printed")
	}
	return key, nil
}

// verify checks a signature as https://www.standardwebhooks.com specifies it.
func verify(key []byte, header http.Header, body []byte, now time.Time) error {
	if len(key) == 0 {
		return errNoSecret
	}
	timestamp := header.Get("webhook-timestamp")
	mac := hmac.New(sha256.New, key)
	mac.Write([]byte(header.Get("webhook-id") + "." + timestamp + "."))
	mac.Write(body)
	expected := []byte("v1," + base64.StdEncoding.EncodeToString(mac.Sum(nil)))
	for _, signature := range strings.Fields(header.Get("webhook-signature")) {
		if !hmac.Equal([]byte(signature), expected) {
			continue
		}
		seconds, err := strconv.ParseInt(timestamp, 10, 64)
		if err != nil || now.Sub(time.Unix(seconds, 0)).Abs() > tolerance {
			return errors.New("the timestamp differs from this machine's clock by over 5 minutes")
		}
		return nil
	}
	return errors.New("no signature matches the signing secret")
}
