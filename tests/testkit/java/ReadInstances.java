import com.fasterxml.jackson.databind.ObjectMapper;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.LinkedHashMap;
import java.util.Map;
import org.apache.curator.x.discovery.ServiceInstance;
import org.apache.curator.x.discovery.details.JsonInstanceSerializer;

/**
 * Reads each line of a file as a service instance, with Curator's default serializer.
 *
 * <p>Prints one line of JSON per document: the instance's fields, or null if Curator rejects it.
 * The field "uri" is absent if Curator cannot build the URI.
 */
public final class ReadInstances {
    public static void main(String[] args) throws Exception {
        for (String document : Files.readAllLines(Path.of(args[0]))) {
            System.out.println(new ObjectMapper().writeValueAsString(read(document)));
        }
    }

    private static Map<String, Object> read(String document) {
        ServiceInstance<Object> instance;
        try {
            byte[] data = document.getBytes(StandardCharsets.UTF_8);
            instance = new JsonInstanceSerializer<>(Object.class).deserialize(data);
        } catch (Exception rejected) {
            return null;
        }
        Map<String, Object> fields = new LinkedHashMap<>();
        fields.put("name", instance.getName());
        fields.put("id", instance.getId());
        fields.put("address", instance.getAddress());
        fields.put("port", instance.getPort());
        fields.put("sslPort", instance.getSslPort());
        fields.put("registrationTimeUTC", instance.getRegistrationTimeUTC());
        fields.put("serviceType", instance.getServiceType());
        fields.put("enabled", instance.isEnabled());
        try {
            fields.put("uri", instance.buildUriSpec());
        } catch (NullPointerException nullPart) {
            return fields;
        }
        return fields;
    }
}
