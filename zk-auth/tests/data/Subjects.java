// Copies certificates from stdin to stdout, each preceded by its subject as Java formats it.

import java.security.cert.CertificateFactory;
import java.security.cert.X509Certificate;
import java.util.Base64;

class Subjects {
    public static void main(String[] args) throws Exception {
        var base64 = Base64.getMimeEncoder(64, new byte[] {'\n'});
        for (var entry : CertificateFactory.getInstance("X.509").generateCertificates(System.in)) {
            var subject = ((X509Certificate) entry).getSubjectX500Principal().getName();
            System.out.println("subject: " + subject);
            System.out.println("-----BEGIN CERTIFICATE-----");
            System.out.println(base64.encodeToString(entry.getEncoded()));
            System.out.println("-----END CERTIFICATE-----");
        }
    }
}
