package scalable.flink;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyFactory;
import java.security.KeyStore;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.Base64;
import java.util.regex.Pattern;
import javax.net.ssl.KeyManager;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManager;
import javax.net.ssl.TrustManagerFactory;

/** Loads the PEM files that the other clients use too. */
final class Tls {
  private static final Pattern PRIVATE_KEY = Pattern.compile("-BEGIN PRIVATE KEY-+([^-]+)");
  private static final char[] NO_PASSWORD = {};

  private Tls() {}

  static SSLContext context(Options options) {
    String ca = Options.orEnvironment(options.tlsCaFile, "SCALABLE_TLS_CA");
    String cert = Options.orEnvironment(options.tlsCertFile, "SCALABLE_TLS_CERT");
    String key = Options.orEnvironment(options.tlsKeyFile, "SCALABLE_TLS_KEY");
    try {
      var context = SSLContext.getInstance("TLS");
      context.init(cert == null ? null : identity(cert, key), ca == null ? null : trust(ca), null);
      return context;
    } catch (IOException | GeneralSecurityException error) {
      throw new ScalableException(
          "invalid_parameter",
          "Cannot load the TLS files (" + error + "). The JobManager and every TaskManager need them.",
          error);
    }
  }

  private static TrustManager[] trust(String path) throws IOException, GeneralSecurityException {
    var store = emptyStore();
    for (var certificate : certificates(path)) {
      store.setCertificateEntry("ca-" + store.size(), certificate);
    }
    var factory = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
    factory.init(store);
    return factory.getTrustManagers();
  }

  private static KeyManager[] identity(String cert, String key) throws IOException, GeneralSecurityException {
    var pem = PRIVATE_KEY.matcher(key == null ? "" : Files.readString(Path.of(key)));
    if (!pem.find()) {
      throw new IOException("the key must be a file as written by `openssl pkcs8 -topk8 -nocrypt`");
    }
    var chain = certificates(cert);
    var encoded = new PKCS8EncodedKeySpec(Base64.getMimeDecoder().decode(pem.group(1)));
    var privateKey = KeyFactory.getInstance(chain[0].getPublicKey().getAlgorithm()).generatePrivate(encoded);
    var store = emptyStore();
    store.setKeyEntry("client", privateKey, NO_PASSWORD, chain);
    var factory = KeyManagerFactory.getInstance(KeyManagerFactory.getDefaultAlgorithm());
    factory.init(store, NO_PASSWORD);
    return factory.getKeyManagers();
  }

  private static Certificate[] certificates(String path) throws IOException, GeneralSecurityException {
    try (var file = Files.newInputStream(Path.of(path))) {
      var found = CertificateFactory.getInstance("X.509").generateCertificates(file);
      if (found.isEmpty()) {
        throw new IOException(path + " has no certificate");
      }
      return found.toArray(Certificate[]::new);
    }
  }

  private static KeyStore emptyStore() throws IOException, GeneralSecurityException {
    var store = KeyStore.getInstance("PKCS12");
    store.load(null, null);
    return store;
  }
}
